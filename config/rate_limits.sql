-- The table that `[policies] source = "postgres://…"` reads. See docs/policies.md.
CREATE TABLE rate_limits (
    policy     text NOT NULL,  -- the name of a policy
    client     text NOT NULL,  -- the value of the first attribute in its `key`
    tier       text,           -- one of its tiers, or NULL
    quantities jsonb,          -- such as {"hourly": 5000, "daily": "unlimited"}, or NULL
    PRIMARY KEY (policy, client)
);

-- Nodes listen on the channel that has the table's name. Without this, they find a change within five minutes.
CREATE FUNCTION notify_tidegate() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_notify(TG_TABLE_NAME, '');
    RETURN NULL;
END
$$;

CREATE TRIGGER notify_tidegate AFTER INSERT OR UPDATE OR DELETE OR TRUNCATE ON rate_limits
    FOR EACH STATEMENT EXECUTE FUNCTION notify_tidegate();
