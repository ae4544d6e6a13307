-- Removes the trigger of earlier releases. Its NOTIFY made the application's commits wait for each
-- other. The format stays 1, because those releases also scan the table every five seconds.
SELECT pg_advisory_xact_lock(hashtext('purlin_formats'));
DO $do$
DECLARE
    name text;
BEGIN
    SELECT format('%s.%I()', p.pronamespace::regnamespace, p.proname) INTO name
        FROM pg_trigger t JOIN pg_proc p ON p.oid = t.tgfoid
        WHERE t.tgrelid = 'purlin_outbox'::regclass AND p.proname = 'purlin_outbox_notify';
    IF NOT FOUND THEN
        RETURN;
    END IF;
    BEGIN
        -- Waiting for this lock would block the application's inserts.
        LOCK TABLE purlin_outbox NOWAIT;
        EXECUTE format('DROP FUNCTION %s CASCADE', name);
    EXCEPTION WHEN lock_not_available THEN
        -- An empty function needs no lock on the table. A later start drops it.
        EXECUTE format(
            'CREATE OR REPLACE FUNCTION %s RETURNS trigger LANGUAGE plpgsql AS %L',
            name, 'BEGIN RETURN NULL; END');
    END;
END $do$
