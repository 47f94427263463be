-- Writes a verdict for each record in errors.json. See docs/guides/unknown-outcomes.md.
-- Put in your own table, reference and statuses, and run the query on the primary database.
\set export `cat errors.json`

SELECT e.id, e.attempt, e.state,
    CASE
        WHEN EXISTS (
            SELECT FROM payments p
            WHERE p.order_id = e."references" ->> 'json:/order_id'
                -- A declined row proves that nothing was charged, and may be from an earlier card.
                -- A row that is pending, is refunded or has no status must count as executed.
                AND p.status IS DISTINCT FROM 'declined'
        ) THEN 'executed'
        -- A missing reference gets no verdict. Neither does one that oncegate may have shortened or altered.
        WHEN e."references" ->> 'json:/order_id' ~ '^[A-Za-z0-9_-]{1,64}$' THEN 'not-executed'
    END AS verdict
FROM json_to_recordset(:'export'::json -> 'records') AS e(id text, attempt text, state text, "references" json);
