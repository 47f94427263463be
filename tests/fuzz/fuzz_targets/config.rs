//! Checks that parsing a configuration and rendering its diagnostics never panics or leaks
//! environment values.
#![no_main]

use std::path::Path;

use libfuzzer_sys::fuzz_target;
use oncegate::internal::config;

fuzz_target!(|text: &str| {
    // A `file:` reference would read an arbitrary path chosen by the fuzzer.
    if text.contains("file:") {
        return;
    }
    let env = |name: &str| (name == "SET").then(|| "hunter2".to_owned());
    match config::parse(text, "fuzz.toml", Path::new("/nonexistent"), &env) {
        Ok(loaded) => {
            assert!(loaded.settings.needs_restart(&loaded.settings).is_empty());
            let _ = (
                config::render(&loaded.warnings, true),
                format!("{:?}", loaded.settings),
            );
        }
        Err(diagnostics) => {
            assert!(!diagnostics.0.is_empty());
            let shown = config::render(&diagnostics.0, false);
            let _ = config::to_json(&diagnostics.0);
            // Environment variables may hold secrets, which must not appear in diagnostics.
            assert!(
                text.contains("hunter2") || !shown.contains("hunter2"),
                "{shown}"
            );
        }
    }
});
