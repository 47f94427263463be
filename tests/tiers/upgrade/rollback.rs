//! Follows "Roll back" in `docs/upgrading.md`, after an upgrade and a change of an ID setting.

use std::process::Command;

use crate::{
    deployment::old_binary,
    support::{
        backend::Backend,
        client::Req,
        page::Page,
        proxy::{Proxy, ProxyBuilder, run_command, stop, without_settings},
        upstream::Upstream,
    },
};

/// The history of a deployment until its rollback.
struct History {
    upstream: Upstream,
    /// The previous binary with the file that it ran with.
    old_file: ProxyBuilder,
    /// The previous binary with today's file.
    current_file: ProxyBuilder,
    /// The instance of this build, which has made the [`payment`].
    running: Proxy,
}

fn payment() -> Req {
    Req::pay("k").auth("alice")
}

impl History {
    fn on(backend: &Backend) -> Self {
        let upstream = Upstream::payments();
        let before = backend.proxy_to_kill(&upstream);
        let after = before.clone().defaults("key.uniqueness = 'global'");
        let with_old_binary = |config: &ProxyBuilder| {
            let mut config = config.clone();
            config.binary = old_binary();
            config
        };

        stop(with_old_binary(&before).start());
        stop(after.clone().flag("--accept-config-change").start());

        let running = after.start();
        running.send(&payment()).assert_executed(201);

        Self {
            old_file: with_old_binary(&before),
            current_file: with_old_binary(&after),
            upstream,
            running,
        }
    }
}

/// Returns whether `doctor` prints the line that the page asks for.
fn passes_printed_check(config: &ProxyBuilder) -> bool {
    let section = Page::read("docs/upgrading.md").section("Roll back");
    let printed = section.blocks().next().expect("the page prints a line");

    config.write();
    let doctor = run_command(
        without_settings(&mut Command::new(&config.binary))
            .arg("doctor")
            .current_dir(config.dir()),
    );

    let is_printed = |line: &str| line.split_whitespace().eq(printed.text.split_whitespace());
    doctor.stdout.lines().any(is_printed)
}

pub(crate) fn current_file_is_kept(new_backend: fn() -> Backend) {
    let backend = new_backend();
    let history = History::on(&backend);

    assert!(passes_printed_check(&history.current_file));
    stop(history.running);

    let proxy = history.current_file.start();
    proxy.send(&payment()).assert_replayed(201);
    assert_eq!(history.upstream.executions_total(), 1);
}

/// This shows why the page warns: the start needs no flag, so only the check stops the reader.
pub(crate) fn old_file_is_put_back(new_backend: fn() -> Backend) {
    let backend = new_backend();
    let history = History::on(&backend);

    assert!(!passes_printed_check(&history.old_file));
    stop(history.running);

    let proxy = history.old_file.start();
    proxy.send(&payment()).assert_executed(201);
    assert_eq!(history.upstream.executions_total(), 2);
}
