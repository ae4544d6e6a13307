defmodule Purlin.EventsTest do
  use ExUnit.Case, async: true
  import Purlin.TestHelpers
  alias Purlin.{Error, Events}

  test "an append with a stale version is not done" do
    stream = unique() <> "/a b&ä"
    assert {:ok, 1} = Events.append(stream, [%{type: "Opened", data: %{n: 1}}], expect: :none)
    assert {:ok, 2} = Events.append(stream, [%{"type" => "Paid"}], expect: 1)

    assert {:error, %Error{outcome: :not_done, code: "version_mismatch"}} =
             Events.append(stream, [%{type: "Paid"}], expect: 1)

    assert {:ok, %{"events" => [%{"data" => %{"n" => 1}}, %{"version" => 2}]}} =
             Events.read(stream: stream, type: ["Opened", "Paid"])
  end

  test "a subscription delivers a batch until it is acknowledged" do
    name = unique()
    :ok = Events.put_subscription(name, query: [%{stream: name}])
    {:ok, 1} = Events.append(name, [%{type: "Opened"}])

    {:ok, %{"events" => [event]} = batch} = Events.claim(name, wait_ms: 30_000)
    assert :ok = Events.fail(name, batch, "the mail server is down", temporary: true)
    assert {:ok, %{"events" => [^event]} = batch} = Events.claim(name, wait_ms: 30_000)
    assert :ok = Events.ack(name, batch)
    assert {:ok, nil} = Events.claim(name)
  end

  test "a request goes to the scope that it names" do
    assert {:error, %Error{status: 404}} = Events.read(scope: unique())
  end
end
