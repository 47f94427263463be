//! Tests of `telemetry::log`.

use std::io::{BufRead, BufReader, Write};

use tracing::subscriber::with_default;

use super::*;

/// Returns the lines that `emit` logs, with each timestamp replaced by `TIME`.
fn logged(format: Format, emit: impl FnOnce(&Log)) -> Vec<String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    let (subscriber, log) = subscriber(Settings { level: Level::INFO, format }, false, file.reopen().unwrap());
    with_default(subscriber, || emit(&log));
    let text = std::fs::read_to_string(file.path()).unwrap();
    let timestamp = regex::Regex::new(r"[0-9-]{10}T[0-9:]{8}\.[0-9]{3}Z").unwrap();
    text.split_inclusive('\n').map(|line| timestamp.replace(line, "TIME").into_owned()).collect()
}

#[test]
fn json_line_has_flat_typed_fields() {
    let lines = logged(Format::Json, |_| {
        tracing::info!(address = "127.0.0.1:8080", count = 3_u64, negative = -3_i64, ok = true, "listening");
    });
    assert_eq!(
        lines,
        [concat!(
            r#"{"timestamp":"TIME","level":"INFO","#,
            r#""message":"listening","address":"127.0.0.1:8080","count":3,"negative":-3,"ok":true,"#,
            r#""target":"oncegate::telemetry::log::tests"}"#,
            "\n"
        )]
    );
}

#[test]
fn text_line_has_message_and_fields() {
    let lines = logged(Format::Text, |_| tracing::warn!(route = "pay", reason = "two words", empty = "", "refused"));
    assert_eq!(lines, ["TIME  WARN refused route=\"pay\" reason=\"two words\" empty=\"\"\n"]);
}

#[test]
fn control_characters_are_escaped() {
    let malicious = "a\n{\"level\":\"info\"}\r\x1b[2J\u{9b}31m\u{7f}\0\u{202e}\u{2028}\"\\";
    for format in [Format::Text, Format::Json] {
        let lines = logged(format, |_| tracing::info!(malicious, displayed = %malicious, "{}", malicious));
        let [line] = lines.as_slice() else { panic!("one line") };
        let inner = line.strip_suffix('\n').expect("a line feed at the end");
        assert!(!inner.chars().any(char::is_control), "{inner:?}");
        assert!(!inner.contains(['\u{202e}', '\u{2028}']), "{inner:?}");
    }
    let lines = logged(Format::Json, |_| tracing::info!(malicious, displayed = %malicious, "{}", malicious));
    let value: serde_json::Value = serde_json::from_str(&lines[0]).expect("valid JSON");
    assert_eq!(value["malicious"], malicious);
    assert_eq!(value["message"], malicious);
}

#[test]
fn error_sources_are_logged_once() {
    #[derive(Debug, thiserror::Error)]
    #[error("outer")]
    struct Outer(#[source] std::io::Error);
    #[derive(Debug, thiserror::Error)]
    #[error("outer: {0}")]
    struct IncludesSource(#[source] std::io::Error);
    #[derive(Debug, thiserror::Error)]
    #[error("outer: {0}. Do this")]
    struct IncludesSourceAndHint(#[source] std::io::Error);
    let inner = || std::io::Error::other("inner");
    let errors: [(Box<dyn Error>, &str); 3] = [
        (Box::new(Outer(inner())), "outer: inner"),
        (Box::new(IncludesSource(inner())), "outer: inner"),
        (Box::new(IncludesSourceAndHint(inner())), "outer: inner. Do this"),
    ];
    for (error, expected) in errors {
        let lines = logged(Format::Text, |_| tracing::error!(error = with_sources(&*error), "failed"));
        assert_eq!(lines, [format!("TIME ERROR failed error=\"{expected}\"\n")]);
    }
}

#[test]
fn reload_changes_level_and_format() {
    let lines = logged(Format::Json, |log| {
        log.reload(Settings { level: Level::DEBUG, format: Format::Text });
        tracing::debug!("first");
        log.reload(Settings { level: Level::WARN, format: Format::Json });
        tracing::info!("below the level");
        tracing::warn!("second");
    });
    let [first, second] = lines.as_slice() else { panic!("{lines:?}") };
    assert_eq!(first, "TIME DEBUG first\n");
    assert!(second.contains(r#""message":"second""#), "{second}");
}

#[test]
fn long_value_is_truncated_at_char_boundary() {
    let long = "é".repeat(5000);
    let lines = logged(Format::Json, |_| tracing::info!(path = long, "m"));
    let value: serde_json::Value = serde_json::from_str(&lines[0]).expect("valid JSON");
    assert_eq!(value["path"], format!("{}…", "é".repeat(1024)));
    let lines = logged(Format::Text, |_| tracing::info!(path = long, status = 200, "m"));
    assert_eq!(lines, [format!("TIME  INFO m path=\"{}…\" status=200\n", "é".repeat(1023))]);
}

#[test]
fn dependency_logs_below_warn_are_filtered() {
    let lines = logged(Format::Text, |_| {
        tracing::info!(target: "h2::hpack", "authorization: secret");
        tracing::warn!(target: "h2", "w");
        tracing::debug!("below the level");
        tracing::info!("ours");
    });
    assert_eq!(lines, ["TIME  WARN w\n", "TIME  INFO ours\n"]);
    assert!(!targets(Level::TRACE).would_enable("h2::hpack", &Level::INFO));
    assert!(!targets(Level::ERROR).would_enable("h2::hpack", &Level::WARN));
}

#[test]
fn stalled_writer_blocks_neither_logging_nor_exit() {
    const LINES: usize = 20_000;
    let (reader, pipe) = std::io::pipe().unwrap();
    let (mut queue, flush_guard) = writer::start(pipe);
    for number in 0..LINES {
        queue.write_all(format!("{number:0200}\n").as_bytes()).unwrap();
    }
    let queued = LINES - queue.error_counter().dropped_lines();
    assert!((writer::CAPACITY..LINES).contains(&queued), "{queued}");
    drop(flush_guard);
    let written: Vec<usize> =
        BufReader::new(reader).lines().take(queued).map(|line| line.unwrap().parse().unwrap()).collect();
    assert_eq!((written[0], written.len()), (0, queued));
    assert!(written.is_sorted());
}
