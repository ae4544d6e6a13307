// @ts-check
// Enqueues and runs jobs with graphile-worker, for `bench/src/peers/graphile.rs`.
//
// Arguments: the database's URL, the number of clients, the jobs in one enqueue, and the
// connections of the clients. `bench/src/deployment.rs` describes the line protocol.

import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import { Logger, makeWorkerUtils, run } from "graphile-worker";

const POLL_MS = 2;
const JOBS = "graphile_worker._private_jobs";

const connectionString = process.argv[2];
const [clients, batch, connections] = process.argv.slice(3).map(Number);

// The default logger logs each job to standard output, which carries the line protocol.
const logger = new Logger(() => (level, message) => {
  if (level === "error") console.error(`graphile-worker: ${message}`);
});

/** The jobs whose handler has run in this round. */
let handled = 0;

await run({
  connectionString,
  logger,
  noHandleSignals: true,
  crontab: "",
  taskList: { nothing: () => { handled += 1; } },
  preset: {
    worker: {
      concurrentJobs: 24,
      maxPoolSize: 25,
      localQueue: {
        size: 500,
        refetchDelay: { durationMs: 20, threshold: 50, maxAbortThreshold: 500 },
      },
      // With a refetch delay, a round's last jobs sometimes wait for the next poll, by default 2 s.
      pollInterval: 25,
      completeJobBatchDelay: 0,
      failJobBatchDelay: 0,
    },
  },
});
// The clients have their own connections, so that the worker never waits behind them.
const utils = await makeWorkerUtils({ connectionString, logger, maxPoolSize: connections });

/** @param {string} sql */
const query = (sql) => utils.withPgClient((client) => client.query(sql));

/**
 * Enqueues the jobs with the numbers from `first` to before `end`.
 * @param {number} first
 * @param {number} end
 */
async function enqueue(first, end) {
  for (let number = first; number < end; number += batch) {
    if (batch === 1) {
      await utils.addJob("nothing", { number });
    } else {
      const jobs = Array.from({ length: Math.min(batch, end - number) }, (_, at) => number + at);
      await utils.addJobs(jobs.map((number) => ({ identifier: "nothing", payload: { number } })));
    }
  }
}

console.log("ready ");
for await (const line of createInterface({ input: process.stdin })) {
  const jobs = Number(line.replace("round ", ""));
  await query(`TRUNCATE ${JOBS}`);
  handled = 0;
  /** @param {number} client */
  const firstOf = (client) => Math.floor((jobs * client) / clients);
  const shares = Array.from({ length: clients }, (_, at) => enqueue(firstOf(at), firstOf(at + 1)));
  await Promise.all(shares);
  // The completion of a job deletes its row.
  while (handled < jobs || (await query(`SELECT FROM ${JOBS} LIMIT 1`)).rowCount) {
    await sleep(POLL_MS);
  }
  console.log(`done ${handled}`);
}
process.exit(0);
