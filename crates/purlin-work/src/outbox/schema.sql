CREATE TABLE purlin_outbox (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    -- A JSON object, such as {"kind": "mailer.receipt", "args": {"order": 7}}.
    job text NOT NULL,
    created_at timestamptz NOT NULL DEFAULT now(),
    -- The sequence number under which the row is being imported.
    import bigint,
    -- Why the row was not enqueued. Set it to NULL to try again.
    error text
);

CREATE INDEX ON purlin_outbox (import) WHERE import IS NOT NULL;
CREATE INDEX ON purlin_outbox (id) WHERE error IS NOT NULL;
CREATE SEQUENCE purlin_outbox_imports;

-- Tells the nodes where to scan from. Rounding merges the notifications of one transaction.
CREATE FUNCTION purlin_outbox_notify() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_notify('purlin_outbox', (NEW.id / 256 * 256)::text);
    RETURN NULL;
END $$;

CREATE TRIGGER notify AFTER INSERT OR UPDATE OF error ON purlin_outbox
    FOR EACH ROW WHEN (NEW.error IS NULL) EXECUTE FUNCTION purlin_outbox_notify();
