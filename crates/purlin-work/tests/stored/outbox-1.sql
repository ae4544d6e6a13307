-- An outbox of format 1 with its trigger. Row 1 is marked for an import, and row 2 waits.
CREATE TABLE purlin_formats (
    name text PRIMARY KEY,
    format int NOT NULL,
    id text NOT NULL DEFAULT gen_random_uuid()
);
INSERT INTO purlin_formats VALUES ('purlin_outbox', 1, '0b0c6f0e-5a53-4c0b-9d5e-0f6f4f1f7a11');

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

INSERT INTO purlin_outbox (job, import) VALUES ('{"kind":"number","args":1,"queue":null,"priority":null,"tries":null,"timeout_ms":null,"run_at":null,"delay_ms":null,"tenant":null,"unique":null,"tags":[],"metadata":null,"depends_on":[],"run_if":"completed","workflow":false}', setval('purlin_outbox_imports', 1798195278869855));
INSERT INTO purlin_outbox (job) VALUES ('{"kind":"number","args":2,"queue":"mail","priority":3,"tries":4,"timeout_ms":5000,"run_at":null,"delay_ms":60000,"tenant":"shop","unique":{"key":"two","states":["available","scheduled"],"within_ms":3600000,"replace":false},"tags":["spring"],"metadata":{"request":7},"depends_on":[],"run_if":"completed","workflow":false}');
