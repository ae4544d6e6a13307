-- A copy of each job. Purlin overwrites any change that SQL makes.
CREATE TABLE purlin_jobs (
    id bigint PRIMARY KEY,
    kind text NOT NULL,
    queue text NOT NULL,
    state text NOT NULL,
    workflow boolean NOT NULL,
    args jsonb NOT NULL,
    result jsonb,
    error text,
    attempt bigint NOT NULL,
    tries bigint NOT NULL,
    priority smallint NOT NULL,
    tenant text,
    unique_key text,
    tags text[] NOT NULL,
    metadata jsonb,
    parent bigint,
    node text,
    created_at timestamptz NOT NULL,
    run_at timestamptz NOT NULL,
    started_at timestamptz,
    ended_at timestamptz,
    expires_at timestamptz,
    -- The last two columns are internal. `page` is an ended job with its journal and its logs.
    fingerprint bigint NOT NULL,
    page bytea
);

CREATE INDEX ON purlin_jobs (id) WHERE ended_at IS NULL;
CREATE INDEX ON purlin_jobs (expires_at) WHERE expires_at IS NOT NULL;
CREATE INDEX ON purlin_jobs (kind, id) WHERE page IS NOT NULL;
CREATE INDEX ON purlin_jobs (queue, id) WHERE page IS NOT NULL;
CREATE INDEX ON purlin_jobs (state, id) WHERE page IS NOT NULL;
CREATE INDEX ON purlin_jobs (kind, unique_key, state, id)
    WHERE page IS NOT NULL AND unique_key IS NOT NULL;

-- The progress of the mirror. Each write locks the only row.
CREATE TABLE purlin_jobs_cursor (
    version bigint NOT NULL,
    -- The last event that was copied.
    event bigint NOT NULL,
    -- The id at which a comparison of all jobs continues, and whether another must follow it.
    repair_from bigint,
    repair_again boolean NOT NULL
);

INSERT INTO purlin_jobs_cursor VALUES (0, 0, 0, false);

-- jsonb refuses some JSON, such as \u0000. That text becomes a string.
CREATE FUNCTION purlin_jobs_json(value text) RETURNS jsonb LANGUAGE plpgsql STRICT AS $$
BEGIN
    RETURN value::jsonb;
EXCEPTION WHEN data_exception OR program_limit_exceeded THEN
    RETURN to_jsonb(value);
END $$;
