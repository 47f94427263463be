-- The tables and functions of oncegate's PostgreSQL store. They belong in an existing schema named "oncegate".
-- oncegate runs this file on its first start. To run it yourself, see docs/guides/postgresql.md.
--
-- This script and each function set search_path. Otherwise a role that can create objects in "public" could define a
-- function or operator that is a better match than a built-in one, and run code with oncegate's privileges.

BEGIN;
SET LOCAL search_path = pg_catalog, pg_temp;

CREATE TABLE oncegate.records (
    namespace     text COLLATE "C" NOT NULL,
    id            bytea NOT NULL,
    -- 'claimed', 'unknown', 'completed', or 'released' for a deleted record whose row remains for its tombstones.
    state         text NOT NULL,
    route         text,
    token         bytea,
    -- By the clock of the instance that received the request. All other times are by the database's clock.
    started_at    timestamptz,
    written_at    timestamptz NOT NULL,
    lease_ends_at timestamptz,
    expires_at    timestamptz NOT NULL,
    -- The tokens of claims that someone else ended. They share the record's row, so one row version orders a release
    -- and a concurrent renewal by the former holder.
    tombstones           bytea[],
    tombstones_expire_at timestamptz,
    record        bytea,
    -- Decides whether estimate_size reads this row.
    draw          double precision NOT NULL DEFAULT 1 - random(),
    PRIMARY KEY (namespace, id)
);

-- oncegate uses the schema if its own schema version is at least the minimum reader. See docs/upgrading.md.
COMMENT ON TABLE oncegate.records IS 'oncegate schema version 1, minimum reader 1';

-- Records are already compressed, and their first bytes must be readable without the rest.
ALTER TABLE oncegate.records ALTER record SET STORAGE EXTERNAL;

-- Every row is written twice and then deleted. Truncation would block claims with an exclusive lock.
ALTER TABLE oncegate.records SET (autovacuum_vacuum_scale_factor = 0.05, vacuum_truncate = off);

CREATE INDEX records_unresolved ON oncegate.records (namespace, id) WHERE state IN ('claimed', 'unknown');
CREATE INDEX records_expiry ON oncegate.records ((greatest(expires_at, tombstones_expire_at)));
-- For estimate_size. 350 bytes are the other columns and the index entries of a row.
CREATE INDEX records_sample ON oncegate.records (((octet_length(record) + 350) / draw))
    WHERE (octet_length(record) + 350) / draw > 4096;

-- The settings that determine record IDs, which each instance checks at startup.
CREATE TABLE oncegate.settings (
    namespace text COLLATE "C" PRIMARY KEY,
    value     bytea NOT NULL
);

-- Applies a batch of writes. Each array has one element per write, and each write returns one row, in order.
--
-- A write stores a record, or deletes it if new_record is null, provided that the if_ conditions hold. Its result is
-- 'created', 'changed', 'conflict' with the first bytes of the current record if there is one, or an SQLSTATE code.
--
-- As a function, this takes one round trip, keeps its plans behind a connection pooler, and gets a new snapshot after
-- it loses a race. It reads without a lock, so that a replay writes nothing.
CREATE FUNCTION oncegate.write(
    in_namespace text, ids bytea[],
    if_phases text[], if_token bytea[], if_unknown_ms bigint[], if_head bytea[],
    new_state text[], new_route text[], new_token bytea[], new_started_ms bigint[], new_lease_ms bigint[],
    new_retention_ms bigint[], new_record bytea[],
    replicate boolean[], tombstone boolean[]
) RETURNS TABLE (result text, head bytea, length integer, idle_us bigint, message text) LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
-- A plan that was cached while the table was small must still use the primary key.
SET enable_seqscan = off
-- A locked row must not hold up the batch. oncegate sends that write again.
SET lock_timeout = '2ms'
AS $$
DECLARE
    ms CONSTANT interval := '1 millisecond';
    old record;
    clock timestamptz;
    is_live boolean;
    phase text;
    holds boolean;
BEGIN
    -- Both last until the commit. A warning is the only sign that the wait for a standby was cancelled.
    IF current_setting('synchronous_commit') NOT IN ('on', 'remote_apply') THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    IF current_setting('client_min_messages') = 'error' THEN
        PERFORM set_config('client_min_messages', 'warning', true);
    END IF;

    FOR i IN 1 .. cardinality(ids) LOOP
        -- An error in this block rolls back only its write.
        BEGIN
            -- Each change applies only to the row version that was read (xmin). Otherwise the loop starts over.
            LOOP
                -- A shortcut for half of all writes: the holder of a running claim replaces it.
                IF if_token[i] = new_token[i] AND if_unknown_ms[i] = 0 AND NOT tombstone[i]
                    AND 'running' = ANY (string_to_array(if_phases[i], ' '))
                THEN
                    clock := clock_timestamp();
                    UPDATE oncegate.records r
                    SET state = new_state[i], written_at = clock, lease_ends_at = clock + new_lease_ms[i] * ms,
                        expires_at = clock + new_retention_ms[i] * ms, record = new_record[i]
                    WHERE r.namespace = in_namespace AND r.id = ids[i] AND r.token = if_token[i]
                        AND r.state = 'claimed' AND r.lease_ends_at >= clock AND r.expires_at > clock;
                    result := 'changed';
                    EXIT WHEN FOUND;
                END IF;

                SELECT r.xmin AS version, r.state, r.token, r.written_at, r.lease_ends_at, r.expires_at, r.tombstones,
                       r.tombstones_expire_at, substring(r.record FOR 16384) AS head, octet_length(r.record) AS length
                INTO old FROM oncegate.records r WHERE r.namespace = in_namespace AND r.id = ids[i];
                clock := clock_timestamp();
                is_live := FOUND AND old.expires_at > clock;
                phase := CASE
                    WHEN NOT is_live THEN CASE WHEN if_token[i] = ANY (old.tombstones) THEN 'released' ELSE 'absent' END
                    WHEN old.state <> 'claimed' THEN old.state
                    WHEN old.lease_ends_at < clock THEN 'lease_expired'
                    ELSE 'running'
                END;
                holds := CASE
                    WHEN if_head[i] IS NOT NULL THEN is_live AND coalesce(old.head, '') = if_head[i]
                    WHEN phase <> ALL (string_to_array(if_phases[i], ' ')) THEN false
                    WHEN NOT is_live THEN true
                    ELSE (if_token[i] IS NULL OR old.token = if_token[i]) AND if_unknown_ms[i] * ms <= CASE phase
                        WHEN 'lease_expired' THEN clock - old.lease_ends_at
                        WHEN 'unknown' THEN greatest(clock - old.written_at, '0')
                        ELSE '0'
                    END
                END;

                IF holds IS NOT TRUE THEN
                    result := 'conflict';
                    EXIT WHEN (is_live AND replicate[i] AND old.token = new_token[i]) IS NOT TRUE;
                    -- An earlier attempt wrote this row, and its wait for a standby may have been cancelled. A commit
                    -- waits only if it has written something.
                    UPDATE oncegate.records r SET state = r.state
                    WHERE r.namespace = in_namespace AND r.id = ids[i] AND r.xmin = old.version;
                    EXIT WHEN FOUND;
                    CONTINUE;
                END IF;

                result := CASE WHEN is_live THEN 'changed' ELSE 'created' END;
                IF tombstone[i] AND is_live THEN
                    -- The limit is far more than the executions of one key that can still be running.
                    old.tombstones := (old.token || old.tombstones)[:256];
                    old.tombstones_expire_at := greatest(old.tombstones_expire_at, old.expires_at);
                END IF;
                IF old.version IS NULL THEN
                    EXIT WHEN new_state[i] IS NULL;
                    INSERT INTO oncegate.records
                        (namespace, id, state, route, token, started_at, written_at, lease_ends_at, expires_at, record)
                    VALUES (in_namespace, ids[i], new_state[i], new_route[i], new_token[i],
                        timestamptz 'epoch' + new_started_ms[i] * ms, clock, clock + new_lease_ms[i] * ms,
                        clock + new_retention_ms[i] * ms, new_record[i])
                    ON CONFLICT (namespace, id) DO NOTHING;
                ELSIF new_state[i] IS NOT NULL OR old.tombstones_expire_at > clock THEN
                    UPDATE oncegate.records r
                    SET state = coalesce(new_state[i], 'released'), route = new_route[i], token = new_token[i],
                        started_at = timestamptz 'epoch' + new_started_ms[i] * ms, written_at = clock,
                        lease_ends_at = clock + new_lease_ms[i] * ms,
                        expires_at = coalesce(clock + new_retention_ms[i] * ms, '-infinity'),
                        tombstones = old.tombstones, tombstones_expire_at = old.tombstones_expire_at,
                        record = new_record[i]
                    WHERE r.namespace = in_namespace AND r.id = ids[i] AND r.xmin = old.version;
                ELSE
                    DELETE FROM oncegate.records r
                    WHERE r.namespace = in_namespace AND r.id = ids[i] AND r.xmin = old.version;
                END IF;
                EXIT WHEN FOUND;
            END LOOP;
        EXCEPTION WHEN OTHERS THEN
            result := SQLSTATE;
            message := SQLERRM;
        END;
        head := NULL;
        IF result = 'conflict' AND is_live THEN
            head := coalesce(old.head, '');
            length := coalesce(old.length, 0);
            idle_us := extract(epoch FROM clock - old.written_at) * 1000000;
        END IF;
        RETURN NEXT;
    END LOOP;
END
$$;

-- Returns up to max_bytes of a record that has not expired.
CREATE FUNCTION oncegate.read(in_namespace text, in_id bytea, max_bytes integer)
RETURNS TABLE (head bytea, length integer, idle_us bigint) LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off
AS $$
BEGIN
    RETURN QUERY
    SELECT substring(coalesce(r.record, '') FOR max_bytes), coalesce(octet_length(r.record), 0),
        (extract(epoch FROM clock_timestamp() - r.written_at) * 1000000)::bigint
    FROM oncegate.records r WHERE r.namespace = in_namespace AND r.id = in_id AND r.expires_at > clock_timestamp();
END
$$;

-- Returns up to max_rows rows in ID order, like read, but with a null head for an expired one.
--
-- While an old transaction is open, the indexes keep any number of dead entries, so LIMIT does not bound the work. The
-- IDs are therefore read in 64 ranges. After max_ms, a row with is_pause gives the ID after which to continue.
CREATE FUNCTION oncegate.scan(
    in_namespace text, after_id bytea, only_unresolved boolean, max_bytes integer, max_rows integer, max_ms bigint
) RETURNS TABLE (id bytea, head bytea, length integer, idle_us bigint, is_pause boolean) LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan SET jit = off
AS $$
DECLARE
    deadline CONSTANT timestamptz := clock_timestamp() + max_ms * interval '1 millisecond';
    range_end bytea;
    returned integer;
BEGIN
    FOR first_byte IN 3 .. 255 BY 4 LOOP
        range_end := set_byte(decode(repeat('ff', 32), 'hex'), 0, first_byte);
        CONTINUE WHEN range_end <= after_id;
        RETURN QUERY
        SELECT r.id,
            CASE WHEN r.expires_at > clock_timestamp() THEN substring(coalesce(r.record, '') FOR max_bytes) END,
            coalesce(octet_length(r.record), 0),
            (extract(epoch FROM clock_timestamp() - r.written_at) * 1000000)::bigint, false
        FROM (
            (SELECT * FROM oncegate.records r WHERE only_unresolved AND r.state IN ('claimed', 'unknown')
                AND r.namespace = in_namespace AND r.id > after_id AND r.id <= range_end ORDER BY r.id LIMIT max_rows)
            UNION ALL
            (SELECT * FROM oncegate.records r WHERE NOT only_unresolved
                AND r.namespace = in_namespace AND r.id > after_id AND r.id <= range_end ORDER BY r.id LIMIT max_rows)
        ) r ORDER BY r.id;
        GET DIAGNOSTICS returned = ROW_COUNT;
        max_rows := max_rows - returned;
        EXIT WHEN max_rows = 0 OR first_byte = 255;
        after_id := range_end;
        IF clock_timestamp() > deadline THEN
            RETURN QUERY SELECT range_end, NULL::bytea, 0, 0::bigint, true;
            EXIT;
        END IF;
    END LOOP;
END
$$;

-- Stores new_value, unless it is null, provided that the stored value is if_value. Returns the stored value.
CREATE FUNCTION oncegate.swap_settings(in_namespace text, if_value bytea, new_value bytea) RETURNS bytea
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
    PERFORM set_config('synchronous_commit', 'on', true), set_config('client_min_messages', 'warning', true);
    IF new_value IS NOT NULL AND if_value IS NULL THEN
        INSERT INTO oncegate.settings VALUES (in_namespace, new_value) ON CONFLICT DO NOTHING;
    ELSIF new_value IS NOT NULL THEN
        UPDATE oncegate.settings SET value = new_value WHERE namespace = in_namespace AND value = if_value;
    END IF;
    RETURN (SELECT value FROM oncegate.settings WHERE namespace = in_namespace);
END
$$;

-- Deletes up to max_rows expired rows of any namespace, and returns their number. It skips rows that are being written,
-- and does not hold its locks while it waits for a standby.
CREATE FUNCTION oncegate.delete_expired(max_rows integer) RETURNS integer LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET jit = off
AS $$
DECLARE
    deleted integer;
BEGIN
    PERFORM set_config('synchronous_commit', 'local', true);
    DELETE FROM oncegate.records WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM oncegate.records WHERE greatest(expires_at, tombstones_expire_at) < now()
        ORDER BY greatest(expires_at, tombstones_expire_at) LIMIT max_rows FOR UPDATE SKIP LOCKED
    ));
    GET DIAGNOSTICS deleted = ROW_COUNT;
    RETURN deleted;
END
$$;

-- Estimates the bytes in all records, by priority sampling (Duffield, Lund and Thorup, 2007). The files do not shrink,
-- and PostgreSQL's statistics miss large values and are reset by a crash.
--
-- A row is read if size / draw exceeds a threshold, and then stands for at least that many bytes. The threshold is
-- min_step, or as much more as leaves 1,000 rows, which gives a standard error of 3%.
CREATE FUNCTION oncegate.estimate_size(min_step double precision) RETURNS bigint LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
AS $$
BEGIN
    RETURN (
        WITH sample AS (
            SELECT octet_length(record) + 350 AS size, (octet_length(record) + 350) / draw AS priority
            FROM oncegate.records
            WHERE (octet_length(record) + 350) / draw > 4096 AND (octet_length(record) + 350) / draw > min_step
            ORDER BY priority DESC LIMIT 1001
        )
        SELECT coalesce(sum(greatest(size, threshold)), 0)
        FROM sample, (
            SELECT CASE count(*) WHEN 1001 THEN min(priority) ELSE greatest(min_step, 4096) END AS threshold FROM sample
        ) t
        WHERE priority > threshold
    );
END
$$;

-- Fails unless there is space for a record of this size and for some small ones, which are kept in another file.
CREATE FUNCTION oncegate.test_write(size integer) RETURNS void LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET jit = off
AS $$
BEGIN
    PERFORM set_config('synchronous_commit', 'local', true);
    INSERT INTO oncegate.records (namespace, id, state, written_at, expires_at, record)
    SELECT '', uuid_send(gen_random_uuid()), 'released', now(), '-infinity',
        decode(repeat('00', CASE n WHEN 1 THEN size ELSE 1500 END), 'hex')
    FROM generate_series(1, 64) n;
    DELETE FROM oncegate.records WHERE namespace = '';
END
$$;

COMMIT;
