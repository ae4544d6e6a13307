defmodule Purlin.TransportTest do
  # These tests register a mock as `:purlin` on the local node, to cause failures at will.
  use ExUnit.Case
  import Purlin.TestHelpers
  alias Purlin.{Error, Keys, Lock}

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
    {mock, monitor} = spawn_monitor(fn -> serve(handler) end)
    Process.register(mock, :purlin)

    try do
      test.()
    after
      Process.exit(mock, :kill)
      assert_receive {:DOWN, ^monitor, _, _, _}
    end
  end

  defp serve(handler) do
    receive do
      {:"$gen_call", from, request} ->
        case handler.(request) do
          :no_reply -> :ok
          {:exit, reason} -> exit(reason)
          reply -> GenServer.reply(from, reply)
        end
    end

    serve(handler)
  end
end
