-- The table that `[policies] source = "postgres://…"` reads, for PostgreSQL 13 or later. See docs/reference/policy-sources.md.
CREATE TABLE rate_limits (
    policy     text NOT NULL CHECK (policy <> ''),  -- the name of a policy
    client     text NOT NULL,  -- the value of the first attribute in its `key`
    tier       text,           -- one of its tiers, or NULL
    quotas     jsonb,          -- such as {"hourly": 5000, "daily": "unlimited"}, or NULL
    until      timestamptz,    -- when the tier and the quotas end, or NULL
    anchor     date CHECK (isfinite(anchor)),  -- a date on which the client's months begin, or NULL
    PRIMARY KEY (policy, client)
);

-- Records the last transaction that changed each client. Nodes poll this table and reload only those rows.
-- Its name must be the main table's plus "_changes". An empty policy and client mean that all rows changed.
-- It is unlogged, so that no publication includes it: a subscriber's own trigger fills its copy, and the conflict
-- would halt logical replication. Nodes reload all rows after a crash or a failover, so they lose nothing.
CREATE UNLOGGED TABLE rate_limits_changes (
    policy text NOT NULL,
    client text NOT NULL,
    xid    xid8 NOT NULL DEFAULT pg_current_xact_id(),
    PRIMARY KEY (policy, client)
);
CREATE INDEX ON rate_limits_changes (xid);

-- Runs with its owner's privileges, so writers need no access to the changes table.
CREATE FUNCTION rate_limits_changed() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = public, pg_temp AS $$  -- the schema of both tables
BEGIN
    -- Record both the old and the new key of the row. TRUNCATE has neither.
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
-- Also fire for changes that arrive through logical replication.
ALTER TABLE rate_limits ENABLE ALWAYS TRIGGER row_changed, ENABLE ALWAYS TRIGGER truncated;
