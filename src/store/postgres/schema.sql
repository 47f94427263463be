-- The tables and the function of oncegate's PostgreSQL store. They belong in an existing schema named "oncegate".
-- oncegate runs this file on its first start. To run it yourself, see docs/guides/postgresql.md.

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
    PRIMARY KEY (namespace, id)
);

-- oncegate reads the schema version from this comment.
COMMENT ON TABLE oncegate.records IS 'oncegate schema version 1';

-- Records are already compressed, and their first bytes must be readable without the rest.
ALTER TABLE oncegate.records ALTER record SET STORAGE EXTERNAL;

-- Every row is written twice and then deleted. Truncation would block claims with an exclusive lock.
ALTER TABLE oncegate.records SET (autovacuum_vacuum_scale_factor = 0.05, vacuum_truncate = off);

CREATE INDEX records_unresolved ON oncegate.records (namespace, id) WHERE state IN ('claimed', 'unknown');
CREATE INDEX records_expiry ON oncegate.records ((greatest(expires_at, tombstones_expire_at)));

-- The settings that determine record IDs, which each instance checks at startup.
CREATE TABLE oncegate.settings (
    namespace text COLLATE "C" PRIMARY KEY,
    value     bytea NOT NULL
);

-- Stores a record, or deletes it if new_record is null, provided that the if_ conditions hold. The result is 'created',
-- 'changed', or 'conflict' with the first bytes of the current record, if there is one.
--
-- As a function, this takes one round trip, keeps its plans behind a connection pooler, and gets a new snapshot after
-- it loses a race. It reads without a lock, so that a replay writes nothing.
CREATE FUNCTION oncegate.write(
    in_namespace text, in_id bytea,
    if_phases text[], if_token bytea, if_unknown_us bigint, if_head bytea,
    new_state text, new_route text, new_token bytea, new_started_ms bigint, new_lease_ms bigint,
    new_retention_ms bigint, new_record bytea,
    replicate boolean, tombstone boolean,
    OUT result text, OUT head bytea, OUT length integer, OUT idle_us bigint
) LANGUAGE plpgsql
-- A plan that was cached while the table was small must still use the primary key.
SET enable_seqscan = off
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

    -- Each write below applies only to the row version that was read (xmin). Otherwise the loop starts over.
    LOOP
        SELECT r.xmin AS version, r.state, r.token, r.written_at, r.lease_ends_at, r.expires_at, r.tombstones,
               r.tombstones_expire_at, coalesce(substring(r.record FOR 16384), '') AS head,
               coalesce(octet_length(r.record), 0) AS length
        INTO old FROM oncegate.records r WHERE r.namespace = in_namespace AND r.id = in_id;
        clock := clock_timestamp();
        is_live := FOUND AND old.expires_at > clock;
        phase := CASE
            WHEN NOT is_live THEN CASE WHEN if_token = ANY (old.tombstones) THEN 'released' ELSE 'absent' END
            WHEN old.state <> 'claimed' THEN old.state
            WHEN old.lease_ends_at < clock THEN 'lease_expired'
            ELSE 'running'
        END;
        holds := CASE
            WHEN if_head IS NOT NULL THEN is_live AND old.head = if_head
            WHEN NOT is_live THEN phase = ANY (if_phases)
            ELSE phase = ANY (if_phases) AND (if_token IS NULL OR old.token = if_token)
                AND if_unknown_us * interval '1 microsecond' <= CASE phase
                    WHEN 'lease_expired' THEN clock - old.lease_ends_at
                    WHEN 'unknown' THEN greatest(clock - old.written_at, '0')
                    ELSE '0'
                END
        END;

        IF holds IS NOT TRUE THEN
            IF is_live AND replicate AND old.token = new_token THEN
                -- An earlier attempt wrote this row, and its wait for a standby may have been cancelled. A commit
                -- waits only if it has written something.
                UPDATE oncegate.records r SET state = r.state
                WHERE r.namespace = in_namespace AND r.id = in_id AND r.xmin = old.version;
                CONTINUE WHEN NOT FOUND;
            END IF;
            result := 'conflict';
            IF is_live THEN
                head := old.head;
                length := old.length;
                idle_us := extract(epoch FROM clock - old.written_at) * 1000000;
            END IF;
            RETURN;
        END IF;

        IF tombstone AND is_live THEN
            -- The limit is far more than the executions of one key that can still be running.
            old.tombstones := (old.token || old.tombstones)[:256];
            old.tombstones_expire_at := greatest(old.tombstones_expire_at, old.expires_at);
        END IF;
        IF old.version IS NULL THEN
            EXIT WHEN new_record IS NULL;
            INSERT INTO oncegate.records
                (namespace, id, state, route, token, started_at, written_at, lease_ends_at, expires_at, record)
            VALUES (in_namespace, in_id, new_state, new_route, new_token, timestamptz 'epoch' + new_started_ms * ms,
                clock, clock + new_lease_ms * ms, clock + new_retention_ms * ms, new_record)
            ON CONFLICT (namespace, id) DO NOTHING;
        ELSIF new_record IS NOT NULL OR old.tombstones_expire_at > clock THEN
            UPDATE oncegate.records r
            SET state = coalesce(new_state, 'released'), route = new_route, token = new_token,
                started_at = timestamptz 'epoch' + new_started_ms * ms, written_at = clock,
                lease_ends_at = clock + new_lease_ms * ms,
                expires_at = coalesce(clock + new_retention_ms * ms, '-infinity'),
                tombstones = old.tombstones, tombstones_expire_at = old.tombstones_expire_at, record = new_record
            WHERE r.namespace = in_namespace AND r.id = in_id AND r.xmin = old.version;
        ELSE
            DELETE FROM oncegate.records r WHERE r.namespace = in_namespace AND r.id = in_id AND r.xmin = old.version;
        END IF;
        EXIT WHEN FOUND;
    END LOOP;
    result := CASE WHEN is_live THEN 'changed' ELSE 'created' END;
END
$$;
