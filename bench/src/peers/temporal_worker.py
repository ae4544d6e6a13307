"""The Temporal worker and its clients. Arguments: the server's address and the number of clients."""

import asyncio
import sys
import uuid
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.runtime import Runtime, TelemetryConfig
from temporalio.worker import Worker


@activity.defn
async def step(number: int) -> int:
    return number + 1


@workflow.defn(sandboxed=False)
class ThreeSteps:
    @workflow.run
    async def run(self, number: int) -> int:
        for _ in range(3):
            number = await workflow.execute_activity(
                step, number, start_to_close_timeout=timedelta(seconds=50)
            )
        return number


async def run_each(client, numbers):
    correct = 0
    for number in numbers:
        result = await client.execute_workflow(
            ThreeSteps.run, number, id=str(uuid.uuid4()), task_queue="bench", request_eager_start=True
        )
        correct += result == number + 3
    return correct


async def main(address, clients):
    # The SDK logs to standard output, which carries the line protocol.
    client = await Client.connect(address, runtime=Runtime(telemetry=TelemetryConfig(logging=None)))
    async with Worker(client, task_queue="bench", workflows=[ThreeSteps], activities=[step]):
        await run_each(client, [0])
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            count = int(line.split()[1])
            shares = (run_each(client, range(first, count, clients)) for first in range(clients))
            print("done", sum(await asyncio.gather(*shares)), flush=True)


asyncio.run(main(sys.argv[1], int(sys.argv[2])))
