defmodule Purlin.TransportTest do
  # These tests register a mock as `:purlin` on the local node, to cause failures at will.
  use ExUnit.Case
  import Purlin.TestHelpers
  alias Purlin.{Error, Keys, Lock}

  @hour 3_600_000

  setup do
    [real] = Application.fetch_env!(:purlin, :nodes)
    %{real: real, both: [nodes: [node(), real]], mock: [nodes: [node()]]}
  end

  test "a node that cannot be reached is skipped", %{real: real} do
    absent = :"#{unique()}@127.0.0.1"

    assert {:error, %Error{outcome: :not_done, code: "unreachable"}} =
             Keys.put(unique(), "a", nodes: [absent])

    assert {:ok, 1} = Keys.put(unique(), "a", nodes: [absent, real])
  end

  test "a node without the registered name is reported with the setting", %{mock: mock} do
    assert {:error, %Error{outcome: :not_done, message: message}} = Keys.put("a", "a", mock)
    assert message =~ "beam.token_file"
  end

  test "a write that is not done continues on the next node", %{both: both} do
    for failure <- [{:exit, {:purlin, :not_done, "full"}}, problem(503, "no_leader", "not_done")] do
      with_mock(fn _ -> failure end, fn -> assert {:ok, 1} = Keys.put(unique(), "a", both) end)
    end
  end

  test "a write with an unknown outcome is not sent again", %{both: both} do
    for failure <- unknown_failures(), key = unique() do
      with_mock(fn _ -> failure end, fn ->
        assert {:error, %Error{outcome: :unknown}} = Keys.put(key, "a", both)
        assert {:ok, nil} = Keys.get(key)
      end)
    end
  end

  test "a read continues on the next node after an unknown outcome", %{both: both} do
    for failure <- unknown_failures() do
      with_mock(fn _ -> failure end, fn -> assert {:ok, nil} = Keys.get(unique(), both) end)
    end
  end

  test "a timeout has an unknown outcome", %{both: both} do
    with_mock(fn _ -> :no_reply end, fn ->
      assert {:error, %Error{outcome: :unknown, code: "timeout"}} =
               Keys.put(unique(), "a", [timeout: 10] ++ both)
    end)
  end

  test "a conflict is not sent to the next node, even if its body is not decoded", %{both: both} do
    reply = {409, [], {:binary, ~s({"code":"version_mismatch","outcome":"not_done"})}}

    with_mock(fn _ -> reply end, fn ->
      assert {:error, %Error{outcome: :not_done, code: "version_mismatch"}} =
               Keys.put(unique(), "a", both)
    end)
  end

  test "later requests avoid a node that advises another", %{both: both} do
    test = self()
    {status, [], {:json, problem}} = problem(503, "no_leader", "not_done")

    refuse = fn {:request, method, _, _, _} ->
      send(test, {:refused, method})
      {status, [], {:json, Map.put(problem, "advice", "retry_elsewhere")}}
    end

    with_mock(refuse, fn ->
      for _ <- 1..3, do: assert({:ok, 1} = Keys.put(unique(), "a", both))
      assert_received {:refused, "PUT"}
      refute_received {:refused, "PUT"}
    end)
  end

  test "a read leaves a frozen node", %{both: both} do
    with_mock(fn _ -> :no_reply end, fn ->
      assert {:ok, nil} = Keys.get(unique(), [timeout: @hour] ++ both)
    end)
  end

  test "only the first write to a frozen node is unknown", %{both: both} do
    with_mock(fn _ -> :no_reply end, fn ->
      name = unique()
      assert {:error, %Error{outcome: :unknown}} = Lock.acquire(name, [wait_ms: @hour] ++ both)
      assert {:ok, lock} = Lock.acquire(name, both)
      assert :ok = Lock.release(lock)
    end)
  end

  test "slow requests on a live node complete and share their probes", %{both: both} do
    test = self()

    hold = fn
      {:request, "GET", "/v1/health/live", _, _} ->
        send(test, :probe)
        {200, [], nil}

      _ ->
        :hold
    end

    with_mock(hold, fn ->
      write = fn -> Purlin.request("POST", "/v1/x", [timeout: @hour] ++ both) end
      writes = for _ <- 1..20, do: Task.async(write)
      for _ <- 1..2, do: assert_receive(:probe)
      send(:purlin, {:release, {204, [], nil}})
      for result <- Task.await_many(writes, :infinity), do: assert({:ok, %{status: 204}} = result)
      assert {:messages, further_probes} = Process.info(self(), :messages)
      assert length(further_probes) < 10
    end)
  end

  test "a frozen node is kept while no other responds" do
    with_mock(fn _ -> :no_reply end, fn ->
      opts = [timeout: 6_000, nodes: [node(), :"#{unique()}@127.0.0.1"]]
      assert {:error, %Error{message: message}} = Keys.put(unique(), "a", opts)
      assert message =~ "in time"
    end)
  end

  test "a holder is notified when renewals get no reply", %{mock: mock, real: real} do
    with_mock(&drop_renewals(&1, real), fn ->
      {:ok, lock} = Lock.acquire(unique(), [ttl_ms: 2_000] ++ mock)
      assert_receive {:purlin_lost, ^lock}
    end)
  end

  test "a lease is renewed on the next node if the first gets stuck", %{both: both, real: real} do
    with_mock(&drop_renewals(&1, real), fn ->
      {:ok, lock} = Lock.acquire(unique(), [ttl_ms: 3_000] ++ both)
      {:ok, _} = Keys.put(lock.name, "", ttl_ms: 3_000)
      eventually(fn -> Keys.get(lock.name) == {:ok, nil} end)
      assert Lock.held?(lock)
      assert :ok = Lock.release(lock)
    end)
  end

  defp drop_renewals({:request, _, path, _, _} = request, real) do
    if path =~ "/renew", do: :no_reply, else: GenServer.call({:purlin, real}, request, 30_000)
  end

  defp unknown_failures do
    [
      {:exit, {:purlin, :unknown, "stopped"}},
      {:exit, :noconnection},
      problem(504, "unknown", "unknown"),
      {500, [], {:binary, "not a problem document"}}
    ]
  end

  defp problem(status, code, outcome),
    do: {status, [], {:json, %{"code" => code, "outcome" => outcome}}}

  defp with_mock(handler, test) do
    # The client remembers failed nodes, but each test needs the mock to be tried first.
    for {{Purlin.Nodes, _} = key, _} <- :persistent_term.get(), do: :persistent_term.erase(key)
    earlier = Process.list()
    {mock, monitor} = spawn_monitor(fn -> serve(handler) end)
    Process.register(mock, :purlin)

    try do
      test.()
    after
      Process.exit(mock, :kill)
      assert_receive {:DOWN, ^monitor, _, _, _}
      # A renewal that still runs would report the mock as failed during the next test.
      eventually(fn -> not Enum.any?(Process.list() -- earlier, &spawned?/1) end)
    end
  end

  defp spawned?(pid),
    do: Process.info(pid, :initial_call) == {:initial_call, {:erlang, :apply, 2}}

  defp serve(handler) do
    receive do
      {:"$gen_call", from, request} ->
        case handler.(request) do
          :no_reply -> :ok
          :hold -> Process.put(:held, [from | Process.get(:held, [])])
          {:exit, reason} -> exit(reason)
          reply -> GenServer.reply(from, reply)
        end

      {:release, reply} ->
        for from <- Process.get(:held), do: GenServer.reply(from, reply)
    end

    serve(handler)
  end
end
