//! Creating and checking the schema, the requirements on the server, and expiry.

use super::{expect_refusal, expect_service, expect_unavailable, proxy};
use crate::support::{
    admin::list_all,
    client::{Req, parallel},
    doctor::{check_status, doctor, row},
    keys::{expect_success, keys, purge},
    postgres::{POSTGRES_ADDITIONS, PgBouncer, PostgresServer},
    proxy::{ADMIN_TOKEN, Proxy},
    repo::{code_blocks, read_repo_file},
    upstream::{Script, Upstream, incompressible_bytes},
};

const REFERENCE: &str = "docs/reference/postgresql.md";

/// Leaves out the status, which a running instance writes again.
const COUNT_ROWS: &str =
    "SELECT count(*) FROM oncegate.records WHERE namespace <> 'oncegate/status'";

#[test]
fn instances_that_start_together_share_one_schema() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    // Holds the first instance in its transaction until the others are waiting for it.
    postgres.sql(
        "CREATE FUNCTION hold() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
             WHILE (SELECT count(*) FROM pg_locks WHERE NOT granted) < 3 \
             LOOP PERFORM pg_sleep(0.01); END LOOP;
         END $$;
         CREATE EVENT TRIGGER hold ON ddl_command_end WHEN TAG IN ('CREATE SCHEMA') \
         EXECUTE FUNCTION hold()",
    );
    let url = postgres.url() + "?connect_timeout=30";
    let proxies = parallel(4, |_| proxy(&upstream, &url).start());

    proxies[0].send(&Req::pay("k1")).assert_executed(201);
    for proxy in &proxies {
        proxy.send(&Req::pay("k1")).assert_replayed(201);
        assert_eq!(proxy.log_count("cannot connect"), 0);
    }
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn schema_is_created_when_the_server_comes_up_after_oncegate() {
    let (mut postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    postgres.kill();
    let proxy = proxy(&upstream, &postgres.url()).skip_ready_wait().start();
    expect_unavailable(&proxy, &upstream, "k1");
    assert_eq!(doctor(&proxy.config.file()).0, 69);
    postgres.restart();
    expect_service(&proxy, &upstream, "k1");
}

#[test]
fn doctor_creates_nothing_and_counts_unknown_records_without_an_instance() {
    let (postgres, (upstream, _latch)) = (PostgresServer::start(), Upstream::with_latch());
    let config = proxy(&upstream, &postgres.url()).defaults("lease = \"2s\"");
    config.write();
    let (code, rows) = doctor(&config.file());
    assert!(
        code == 0 && row(&rows, "store schema").contains("will be created"),
        "{rows:?}"
    );
    assert_eq!(postgres.sql("SELECT to_regnamespace('oncegate')"), "");

    let mut proxy = config.start();
    let _client = Req::pay("k1").begin(proxy.address());
    upstream.wait_requests(1);
    proxy.kill_9();
    postgres.wait_for(
        "SELECT state, route, lease_ends_at < now() FROM oncegate.records \
         WHERE namespace = 'oncegate'",
        "claimed|_defaults|t",
    );
    let (_, rows) = doctor(&config.file());
    for check in [
        "store",
        "store schema",
        "store replication",
        "store configuration",
    ] {
        assert_eq!(check_status(&rows, check), "ok", "{rows:?}");
    }
    assert!(
        row(&rows, "unknown outcomes").contains("1 unresolved"),
        "{rows:?}"
    );
    // The documented query finds the same record.
    assert!(
        postgres
            .sql(code_blocks(REFERENCE, "sql").last().unwrap())
            .contains("_defaults")
    );
}

#[test]
fn role_without_ddl_rights_works_with_the_documented_grants() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    postgres.sql("CREATE ROLE oncegate LOGIN");
    let config = proxy(&upstream, &postgres.url().replace("app@", "oncegate@"))
        .defaults("retention = \"1h\"");
    expect_refusal(&config, "cannot create");

    let blocks = code_blocks(REFERENCE, "sql");
    let script = blocks.iter().find(|block| block.contains("GRANT")).unwrap();
    let (create, grants) = script.split_once("\\i schema.sql").unwrap();
    postgres.sql(&format!(
        "{create}{}",
        read_repo_file("src/store/backend/postgres/schema.sql")
    ));
    expect_refusal(&config, "lacks privileges");
    postgres.sql(grants);
    let proxy = config.start();
    expect_service(&proxy, &upstream, "k1");
    expect_purge_of_a_long_record(&proxy, &upstream);
    postgres.sql("UPDATE oncegate.records SET expires_at = now()");
    postgres.wait_for(COUNT_ROWS, "0");
}

/// Uses the statement that reads the records that a scan has cut off.
fn expect_purge_of_a_long_record(proxy: &Proxy, upstream: &Upstream) {
    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(400, &[], &incompressible_bytes(8_000, 1));
    }));
    proxy.send(&Req::pay("long")).assert_executed(400);
    proxy
        .send_until_settled(&Req::pay("long"))
        .assert_replayed(400);

    let output = purge(proxy, "--status 400 --all-ages --reason r");
    assert!(output.starts_with("purged 1 of 2 "), "{output}");
}

#[test]
fn foreign_tables_and_other_versions_are_refused_and_left_untouched() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let config = proxy(&upstream, &postgres.url());
    let relations = "SELECT string_agg(relname, ',') FROM pg_class WHERE relnamespace = \
         'oncegate'::regnamespace";
    postgres.sql(
        "SET ROLE app; CREATE SCHEMA oncegate; CREATE TABLE oncegate.settings AS SELECT 'theirs' \
         AS note",
    );
    let (code, log) = config.start_expecting_exit();
    assert!(code == 69 && log.contains("already exists"), "{log}");
    assert_eq!(postgres.sql(relations), "settings");

    postgres.sql("ALTER TABLE oncegate.settings RENAME TO records");
    expect_refusal(&config, "was not created by oncegate");
    postgres.sql("COMMENT ON TABLE oncegate.records IS 'oncegate schema version 2'");
    expect_refusal(&config, "the schema has version 2");
    assert_eq!(
        (
            postgres.sql(relations),
            postgres.sql("TABLE oncegate.records")
        ),
        ("records".into(), "theirs".into())
    );

    // An empty schema is used as it is.
    postgres.sql("DROP TABLE oncegate.records");
    expect_service(&config.start(), &upstream, "k1");
}

#[test]
fn running_instance_follows_the_minimum_reader_of_the_schema() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let (running, config) = (
        proxy(&upstream, &postgres.url()).start(),
        proxy(&upstream, &postgres.url()),
    );
    expect_service(&running, &upstream, "k1");
    postgres.sql(POSTGRES_ADDITIONS);
    running.send(&Req::pay("k1")).assert_replayed(201);
    // New connections check the schema before their first use.
    postgres.terminate_sessions();
    expect_service(&running, &upstream, "k2");
    config.write();
    let (code, rows) = doctor(&config.file());
    assert!(
        code == 0 && row(&rows, "store schema").contains("version 2"),
        "{rows:?}"
    );

    postgres
        .sql("COMMENT ON TABLE oncegate.records IS 'oncegate schema version 3, minimum reader 2'");
    running.wait_log_text("needs a release for version 2 or later");
    expect_unavailable(&running, &upstream, "k3");
    expect_refusal(&config, "the schema has version 3");
}

#[test]
fn fsync_off_and_unlogged_tables_are_refused_at_startup_and_later() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let (running, config) = (
        proxy(&upstream, &postgres.url()).start(),
        proxy(&upstream, &postgres.url()),
    );

    for (key, damage, repair, message) in [
        (
            "k1",
            "ALTER SYSTEM SET fsync = off",
            "ALTER SYSTEM RESET fsync",
            "`fsync` is off",
        ),
        (
            "k2",
            "ALTER TABLE oncegate.records SET UNLOGGED",
            "ALTER TABLE oncegate.records SET LOGGED",
            "is unlogged",
        ),
    ] {
        postgres.sql(&format!("{damage}; SELECT pg_reload_conf()"));
        running.wait_log_text(message);
        expect_unavailable(&running, &upstream, key);
        expect_refusal(&config, message);
        postgres.sql(&format!("{repair}; SELECT pg_reload_conf()"));
        expect_service(&running, &upstream, key);
    }
}

#[test]
fn fsync_off_is_accepted_with_assume_durable() {
    let (postgres, upstream) = (
        PostgresServer::start_with(&["fsync = off"]),
        Upstream::payments(),
    );
    let config = proxy(&upstream, &postgres.url());
    expect_refusal(&config, "store.assume_durable");
    let proxy = config.set("store", "assume_durable = true").start();
    expect_service(&proxy, &upstream, "k1");
    assert_eq!(check_status(&doctor(&proxy.config.file()).1, "store"), "ok");
}

/// Defines failing namesakes in `public` of the built-in operators, some types, and the functions
/// in `$SOURCE`.
const PLANT_NAMESAKES: &str = r#"
    DO $do$ DECLARE o record; BEGIN
        FOR o IN SELECT oid, proname, oidvectortypes(proargtypes) AS arguments, prorettype::regtype AS result
            FROM pg_proc WHERE pronamespace = 'pg_catalog'::regnamespace
                AND (oid IN (SELECT oprcode FROM pg_operator) OR strpos($source$ $SOURCE $source$, proname || '(') > 0)
        LOOP BEGIN
            EXECUTE format(
                'CREATE FUNCTION public.%I(%s) RETURNS %s LANGUAGE plpgsql AS $$BEGIN RAISE ''planted''; END$$',
                o.proname, o.arguments, o.result);
        EXCEPTION WHEN OTHERS THEN END; END LOOP;
        FOR o IN SELECT oprname, oprleft::regtype AS l, oprright::regtype AS r, proname
            FROM pg_operator JOIN pg_proc p ON p.oid = oprcode WHERE oprkind = 'b'
        LOOP BEGIN
            EXECUTE format('CREATE OPERATOR public.%s (LEFTARG = %s, RIGHTARG = %s, FUNCTION = public.%I)',
                o.oprname, o.l, o.r, o.proname);
        EXCEPTION WHEN OTHERS THEN END; END LOOP;
    END $do$;
    CREATE FUNCTION public.unnest(text[]) RETURNS SETOF text LANGUAGE plpgsql AS $$BEGIN RAISE 'planted'; END$$;
    CREATE FUNCTION public.unnest(bytea[]) RETURNS SETOF bytea LANGUAGE plpgsql AS $$BEGIN RAISE 'planted'; END$$;
    CREATE DOMAIN public.bytea AS pg_catalog.bytea CHECK (false);
    CREATE DOMAIN public.text AS pg_catalog.text CHECK (false);
    CREATE TABLE public.pg_namespace ();
    ALTER ROLE app SET search_path = public, pg_catalog"#;

#[test]
fn objects_in_the_search_path_are_never_used() {
    let source = read_repo_file("src/store/backend/postgres/schema.sql")
        + &read_repo_file("src/store/backend/postgres/server.rs");

    for use_pooler in [false, true] {
        let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
        postgres.sql(&PLANT_NAMESAKES.replace("$SOURCE", &source));
        let pooler = use_pooler.then(|| PgBouncer::start(&postgres));
        let url = pooler
            .as_ref()
            .map_or_else(|| postgres.url(), PgBouncer::url);
        let proxy = proxy(&upstream, &url)
            .set("store", "timeout = \"5s\"")
            .start();

        expect_service(&proxy, &upstream, "k1");
        expect_purge_of_a_long_record(&proxy, &upstream);
        assert!(list_all(&proxy, "state=unknown").is_empty());

        let record = format!(
            "/records/{}",
            list_all(&proxy, "")[0]["id"].as_str().unwrap()
        );
        assert_eq!(
            Req::get(&record)
                .auth(ADMIN_TOKEN)
                .send(proxy.admin())
                .status,
            200
        );
        assert_eq!(
            check_status(&doctor(&proxy.config.file()).1, "store configuration"),
            "ok"
        );

        postgres.sql(
            "SET ROLE app; SET search_path = public, pg_catalog; SELECT oncegate.test_write(1)",
        );
        postgres.sql("UPDATE oncegate.records SET expires_at = now()");
        postgres.wait_for(COUNT_ROWS, "0");
        assert!(!postgres.log().contains("planted"), "{}", postgres.log());
    }
}

#[test]
fn unknown_records_are_listed_while_an_old_transaction_keeps_dead_rows() {
    let (postgres, (upstream, _latch)) = (PostgresServer::start(), Upstream::with_latch());
    let config = proxy(&upstream, &postgres.url()).defaults("lease = \"2s\"");
    let mut crashed = config.start();

    let _clients: Vec<_> = (0..8)
        .map(|key| Req::pay(&format!("k{key}")).begin(crashed.address()))
        .collect();
    upstream.wait_requests(8);

    crashed.kill_9();
    let _old = postgres.begin("SELECT pg_current_xact_id()");
    postgres.sql(
        "INSERT INTO oncegate.records (namespace, id, state, written_at, expires_at)
         SELECT 'oncegate', sha256(int8send(n)), 'claimed', now(), 'infinity' \
         FROM generate_series(1, 300000) n;
         DELETE FROM oncegate.records WHERE record IS NULL",
    );
    postgres.wait_for(
        "SELECT bool_and(lease_ends_at < now()) FROM oncegate.records",
        "t",
    );

    let proxy = config.set("store", "timeout = \"250ms\"").start();
    let listed = expect_success(keys(&proxy, &["list", "--state", "unknown"]));
    assert_eq!(listed.matches("_defaults").count(), 8, "{listed}");
}

#[test]
fn running_instance_does_not_recreate_a_dropped_schema() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let proxy = proxy(&upstream, &postgres.url()).start();
    expect_service(&proxy, &upstream, "k1");
    postgres.sql("DROP SCHEMA oncegate CASCADE");
    proxy.wait_log_text("no longer exists");
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(503, "store-unavailable", "not-executed");
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn expired_rows_are_deleted_in_batches_but_tombstones_are_kept() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let proxy = proxy(&upstream, &postgres.url()).start();

    expect_service(&proxy, &upstream, "k1");

    postgres.sql(
        "INSERT INTO oncegate.records \
         (namespace, id, state, written_at, expires_at, tombstones_expire_at)
         SELECT 'abandoned', sha256(n::text::bytea), 'released', now(), now(), \
         CASE n WHEN 1 THEN now() + '1h' END
         FROM generate_series(1, 20000) n",
    );
    postgres.wait_for(
        "SELECT string_agg(state, ',' ORDER BY state) FROM oncegate.records \
         WHERE namespace <> 'oncegate/status'",
        "completed,released",
    );
    proxy.send(&Req::pay("k1")).assert_replayed(201);
}

#[test]
fn namespaces_have_their_own_records_and_settings() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let first = proxy(&upstream, &postgres.url()).start();
    let changed = proxy(&upstream, &postgres.url()).defaults("key = { uniqueness = \"global\" }");
    assert_eq!(changed.start_expecting_exit().0, 78);
    let second = changed.set("store", "namespace = \"other\"").start();
    for proxy in [&first, &second] {
        proxy.send(&Req::pay("k1")).assert_executed(201);
    }
    for proxy in [&first, &second] {
        assert_eq!(list_all(proxy, "").len(), 1);
    }
}
