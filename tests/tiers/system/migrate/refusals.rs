//! The moves that are refused before a mark is set, and what a final mark refuses.

use std::{
    fs::{self, Permissions},
    os::unix::{fs::PermissionsExt, process::CommandExt},
    process::Command,
};

use super::{expect_copied, mark_of, migrate, order, seed, stop, upstream, url_of};
use crate::{
    all_stores::raw_store::RawStore,
    support::{
        backend::Backend,
        doctor::{check_status, doctor},
        encryption::{KEY, OTHER, with_keys},
        fault_relay::FaultRelay,
        keys::{expect_failure, expect_success},
        proxy::{binary, run_command, without_settings},
    },
};

const NOBODY: u32 = 65534;

#[test]
fn one_store_under_two_names_is_refused() {
    let (upstream, _) = upstream();
    for store in [Backend::postgres(), Backend::redis()] {
        let config = store.proxy(&upstream);
        seed(&config, &["small"]);

        let relay = FaultRelay::start(store.address());
        for options in [&["--dry-run"][..], &[]] {
            let output = migrate(&store.url_through(&relay), &config, options);
            expect_failure(&output, 1, "name the same store");
        }
        assert_eq!(mark_of(&store, &config), None);
    }
}

#[test]
fn encryption_key_that_decrypts_no_record_is_refused() {
    let (upstream, _) = upstream();
    let store = Backend::Embedded;
    let old = with_keys(store.proxy(&upstream), &format!("{KEY:?}"));
    seed(&old, &["small"]);

    let url = url_of(&store, &old);
    let new = store.proxy(&upstream);
    for keys in [format!("{OTHER:?}"), "''".to_owned()] {
        let output = migrate(&url, &with_keys(new.clone(), &keys), &[]);
        expect_failure(&output, 1, "decrypts none");
        assert_eq!(mark_of(&store, &old), None);
    }

    let rotated = with_keys(new, &format!("[{OTHER:?}, {KEY:?}]"));
    expect_copied(migrate(&url, &rotated, &[]), 1, 0);
}

#[test]
fn server_that_refuses_the_mark_is_not_copied() {
    let (upstream, _) = upstream();
    let source = Backend::redis();
    let old = source.proxy(&upstream);
    seed(&old, &["small"]);
    let new = Backend::Embedded.proxy(&upstream);

    // This refusal ends when a replica returns, and an instance could then use the source again.
    let Backend::Redis(server) = &source else {
        unreachable!()
    };
    server.command(&["CONFIG", "SET", "min-replicas-to-write", "1"]);

    let output = migrate(&source.url(), &new, &[]);
    expect_failure(&output, 69, "NOREPLICAS");
    assert_eq!(mark_of(&source, &old), None);
}

#[test]
fn source_in_a_quarantine_is_refused() {
    let (upstream, _) = upstream();
    let source = Backend::redis();
    let old = source.proxy(&upstream);
    let proxy = old.start();
    proxy.send(&order("small")).assert_executed(201);

    let Backend::Redis(server) = &source else {
        unreachable!()
    };
    server.command(&["FLUSHALL"]);
    proxy.wait_log_text("data loss detected");
    proxy.wait_until("the settings are restored", || {
        server.command(&["EXISTS", "oncegate:settings"]) == ":1\r\n"
    });

    let output = migrate(&source.url(), &Backend::Embedded.proxy(&upstream), &[]);
    expect_failure(&output, 69, "the source: data loss detected");

    // The pattern denies keys that end in `h`, such as `epoch`, so the poll that would find the
    // quarantine fails.
    server.command(&["ACL", "SETUSER", "default", "resetkeys", "~*[^h]"]);
    let output = migrate(&source.url(), &Backend::Embedded.proxy(&upstream), &[]);
    expect_failure(&output, 69, "the source");
    assert_eq!(mark_of(&source, &old), None);
}

#[test]
fn moved_store_is_never_used_again() {
    let (upstream, _) = upstream();
    let store = Backend::Embedded;
    let [old, new, third] = [(); 3].map(|()| store.proxy(&upstream));
    let old_url = url_of(&store, &old);
    let new_url = url_of(&store, &new);
    seed(&old, &["small-1"]);
    expect_copied(migrate(&old_url, &new, &[]), 1, 0);
    seed(&new, &["small-2"]);

    let [old_id, new_id] =
        [&old, &new].map(|config| RawStore::new(&store, config).settings()["store_id"].clone());
    assert!(new_id.is_string() && new_id != old_id);

    let other_scope = old.clone().defaults("scope = ['header:X-Tenant']");
    for config in [old.clone(), other_scope.flag("--accept-config-change")] {
        let (code, log) = config.start_expecting_exit();
        assert!(code == 78 && log.contains("was moved"), "{log}");
    }

    let shadow = old.clone().defaults("mode = 'shadow'").start();
    assert!(shadow.reload(&old).unwrap_err().contains("was moved"));
    stop(shadow);
    let (_, rows) = doctor(&old.file());
    assert_eq!(check_status(&rows, "store configuration"), "fail");

    let abort = migrate(&old_url, &new, &["--abort"]);
    expect_failure(&abort, 1, "has already been moved");
    expect_failure(&migrate(&old_url, &third, &[]), 1, "has already been moved");
    assert_eq!(mark_of(&store, &old).as_deref(), Some("final"));

    // The way back needs an empty store.
    expect_failure(&migrate(&new_url, &old, &[]), 1, "destination is marked");
    assert_eq!(mark_of(&store, &new), None);
    fs::remove_file(old.dir().join("records.db")).unwrap();
    expect_copied(migrate(&new_url, &old, &[]), 2, 0);

    let proxy = old.start();
    for key in ["small-1", "small-2"] {
        proxy.send(&order(key)).assert_replayed(201);
    }
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn abort_restores_a_file_after_a_failed_move() {
    let (upstream, _) = upstream();
    let store = Backend::Embedded;
    let [old, new] = [(); 2].map(|()| store.proxy(&upstream));
    seed(&old, &["small"]);
    seed(&new, &["small"]);

    let url = url_of(&store, &old);
    expect_failure(&migrate(&url, &new, &[]), 1, "a different record");
    assert_eq!(old.start_expecting_exit().0, 78);

    expect_failure(&migrate("file:typo.db", &new, &["--abort"]), 1, "not exist");
    expect_success(migrate(&url, &new, &["--abort"]));
    old.start().send(&order("small")).assert_replayed(201);
}

#[test]
fn read_only_file_is_copied_with_a_warning() {
    let (upstream, _) = upstream();
    let store = Backend::Embedded;
    let [old, new] = [(); 2].map(|()| store.proxy(&upstream));
    seed(&old, &["small"]);
    new.write();

    // Root can write to any file, so the command then runs as a user who needs a copy of it.
    let program = new.dir().join("oncegate");
    if fs::hard_link(binary(), &program).is_err() {
        let copy = Command::new("cp").arg(binary()).arg(&program).status();
        assert!(copy.unwrap().success());
    }
    for (path, mode) in [
        (old.dir().join("records.db"), 0o444),
        (old.dir().to_owned(), 0o755),
        (new.dir().to_owned(), 0o777),
    ] {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }
    let mut command = Command::new(program);
    if rustix::process::geteuid().is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }

    let output = run_command(
        without_settings(&mut command)
            .args(["migrate", "--from", &url_of(&store, &old)])
            .current_dir(new.dir()),
    );
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        output.stderr.contains("is not marked as moved"),
        "{output:?}"
    );
    new.start().send(&order("small")).assert_replayed(201);
}
