-- The table that `[policies] source = "postgres://…"` reads, for PostgreSQL 13 or later. See docs/reference/policy-sources.md.
CREATE TABLE rate_limits (
    policy     text NOT NULL CHECK (policy <> ''),  -- the name of a policy
    client     text NOT NULL,  -- the value of the first attribute in its `key`
    tier       text,           -- one of its tiers, or NULL
    quotas jsonb,          -- such as {"hourly": 5000, "daily": "unlimited"}, or NULL
    until      timestamptz,    -- when the tier and the quotas end, or NULL
    anchor     date CHECK (isfinite(anchor)),  -- a date on which the client's months begin, or NULL
    PRIMARY KEY (policy, client)
);

-- The transaction that has last changed each client. Nodes poll it, and read only the rows that it names.
-- Its name is that of the table, with "_changes". Empty names mean that all rows have changed.
CREATE TABLE rate_limits_changes (
    policy text NOT NULL,
    client text NOT NULL,
    xid    xid8 NOT NULL DEFAULT pg_current_xact_id(),
    PRIMARY KEY (policy, client)
);
CREATE INDEX ON rate_limits_changes (xid);

-- It runs with the rights of its owner, so writers need none on the table of changes.
CREATE FUNCTION rate_limits_changed() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = public, pg_temp AS $$  -- the schema of both tables
BEGIN
    -- The old and the new name of a row. TRUNCATE has neither.
    INSERT INTO rate_limits_changes (policy, client)
    SELECT coalesce(OLD.policy, NEW.policy, ''), coalesce(OLD.client, NEW.client, '')
    UNION SELECT NEW.policy, NEW.client WHERE TG_OP = 'UPDATE'
    ON CONFLICT (policy, client) DO UPDATE SET xid = excluded.xid;
    RETURN NULL;
END
$$;
REVOKE ALL ON FUNCTION rate_limits_changed() FROM PUBLIC;

CREATE TRIGGER row_changed AFTER INSERT OR UPDATE OR DELETE ON rate_limits
    FOR EACH ROW EXECUTE FUNCTION rate_limits_changed();
CREATE TRIGGER truncated AFTER TRUNCATE ON rate_limits EXECUTE FUNCTION rate_limits_changed();
-- Also for changes that logical replication brings.
ALTER TABLE rate_limits ENABLE ALWAYS TRIGGER row_changed, ENABLE ALWAYS TRIGGER truncated;
