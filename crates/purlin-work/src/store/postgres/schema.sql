-- The batches, numbered without gaps. Rows are inserted and later deleted, but never updated.
CREATE TABLE purlin_work_log (
    number bigint PRIMARY KEY,
    wall_us bigint NOT NULL,
    log_us bigint NOT NULL,
    batch bytea NOT NULL
);

-- The state after batch `number`, in parts.
CREATE TABLE purlin_work_snapshots (
    number bigint,
    part bigint,
    record bytea NOT NULL,
    PRIMARY KEY (number, part)
);

-- Compression would run under the lock of the log.
ALTER TABLE purlin_work_log ALTER batch SET STORAGE EXTERNAL;

CREATE FUNCTION purlin_work_clock() RETURNS bigint LANGUAGE sql
    AS 'SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint';

INSERT INTO purlin_work_log VALUES (0, purlin_work_clock(), 0, '');

-- The lock lasts until the commit, so batches become visible in order. The call is a whole
-- transaction with a small result, so a paused client cannot keep the lock.
CREATE FUNCTION purlin_work_append(
    batch bytea, OUT number bigint, OUT wall_us bigint, OUT log_us bigint, OUT previous_us bigint
) LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(hashtext('purlin'), 'purlin_work_log'::regclass::oid::int);
    SELECT l.number + 1, l.wall_us, l.log_us INTO STRICT number, previous_us, log_us
        FROM purlin_work_log l ORDER BY l.number DESC LIMIT 1;
    wall_us := purlin_work_clock();
    log_us := log_us + greatest(wall_us - previous_us, 0);
    INSERT INTO purlin_work_log VALUES (number, wall_us, log_us, batch);
    PERFORM pg_notify('purlin_work_log', number::text);
END $$;
