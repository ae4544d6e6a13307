defmodule Purlin.LockTest do
  use ExUnit.Case, async: true
  import Purlin.TestHelpers
  alias Purlin.{Election, Error, Keys, Lock}

  # A lease of this length outlasts the test, so only a release can free the lock.
  @long [ttl_ms: 600_000]

  test "a lock has one holder, and the next holder has a greater token" do
    for name <- odd_names() do
      {:ok, first} = Lock.acquire(name)
      assert {:error, %Error{outcome: :not_done, code: "held"}} = Lock.acquire(name)
      assert :ok = Lock.release(first)
      refute Lock.held?(first)
      assert {:ok, token} = Lock.with_lock(name, & &1.token)
      assert token > first.token
    end
  end

  test "a lock is released when its holder returns or is killed" do
    for stop <- [&send(&1, :return), &Process.exit(&1, :kill)], name = unique() do
      holder = start_holder(name, @long)
      assert_receive {:acquired, _}
      stop.(holder)
      assert {:ok, _} = Lock.acquire(name, wait_ms: 30_000)
    end
  end

  test "a waiter that was killed does not keep the lock" do
    name = unique()
    {:ok, lock} = Lock.acquire(name)
    waiter = start_holder(name, [wait_ms: 30_000] ++ @long)
    eventually(fn -> waiting(name) == 1 end)
    Process.exit(waiter, :kill)
    :ok = Lock.release(lock)
    assert {:ok, _} = Lock.acquire(name, wait_ms: 30_000)
  end

  test "a holder and a waiter both outlast their time to live" do
    name = unique()
    {:ok, lock} = Lock.acquire(name, ttl_ms: 3_000)
    start_holder(name, ttl_ms: 3_000, wait_ms: 30_000)
    # The expiry of this key shows that the cluster's clock has passed the first lease.
    {:ok, _} = Keys.put(name, "", ttl_ms: 3_500)
    eventually(fn -> Keys.get(name) == {:ok, nil} end)
    assert Lock.held?(lock)
    assert {:ok, _} = Keys.put(name, "first", fence: lock)

    :ok = Lock.release(lock)
    assert_receive {:acquired, next}
    assert Lock.held?(next)
  end

  test "the holder is notified when the cluster ends its lease" do
    {:ok, lock} = Lock.acquire(unique(), ttl_ms: 3_000)
    {:ok, _} = Purlin.request("DELETE", ["kv-leases", lock.lease])
    assert_receive {:purlin_lost, ^lock}
    refute Lock.held?(lock)
  end

  test "with_lock reports a lease that expired during a pause" do
    name = unique()

    assert {:lost, {:error, %Error{code: "fenced"}}} =
             Lock.with_lock(name, [ttl_ms: 2_000], fn lock ->
               :erlang.suspend_process(lock.keeper)
               {:ok, _} = Lock.acquire(name, wait_ms: 30_000)
               :erlang.resume_process(lock.keeper)
               Keys.put(name, "late", fence: lock)
             end)

    refute_received {:purlin_lost, _}
  end

  test "with_lock releases the lock when the function raises" do
    name = unique()
    assert_raise RuntimeError, fn -> Lock.with_lock(name, @long, fn _ -> raise "failed" end) end
    assert {:ok, _} = Lock.acquire(name)
  end

  test "a holder exits if its keeper is killed" do
    monitor = Process.monitor(start_holder(unique(), []))
    assert_receive {:acquired, lock}
    Process.exit(lock.keeper, :kill)
    assert_receive {:DOWN, ^monitor, _, _, :killed}
  end

  test "a holder that traps exits receives no exit message from its keeper" do
    Process.flag(:trap_exit, true)
    {:ok, lock} = Lock.acquire(unique())
    {:error, _} = Lock.acquire(lock.name)
    :ok = Lock.release(lock)
    refute_received _
  end

  test "an election has one leader until it resigns" do
    name = unique() <> "/ä"
    assert {:ok, nil} = Election.leader(name)
    {:ok, %{token: token} = leadership} = Election.campaign(name, <<255>>, owner: "ada")
    assert {:error, %Error{code: "held"}} = Election.campaign(name, "other")
    assert {:ok, %{value: <<255>>, owner: "ada", token: ^token}} = Election.leader(name)
    assert {:ok, _} = Keys.put(name, "a", fence: leadership)

    assert :ok = Election.resign(leadership)
    assert {:ok, nil} = Election.leader(name)
    assert {:error, %Error{code: "fenced"}} = Keys.put(name, "b", fence: leadership)
  end

  defp waiting(name) do
    {:ok, %{body: {:json, report}}} = Purlin.request("GET", ["locks", name])
    report["waiting"]
  end

  defp start_holder(name, opts) do
    test = self()

    holder =
      spawn(fn ->
        {:ok, lock} = Lock.acquire(name, opts)
        send(test, {:acquired, lock})
        receive do: (:return -> :ok)
      end)

    on_exit(fn -> Process.exit(holder, :kill) end)
    holder
  end
end
