defmodule Purlin.KeysTest do
  use ExUnit.Case, async: true
  import Purlin.TestHelpers
  alias Purlin.{Error, Keys, Lock}

  test "a value keeps its bytes" do
    for value <- ["", "text", ~s({"a": 1.10}), <<0, 255>>], key = unique() do
      assert {:ok, 1} = Keys.put(key, value)
      assert {:ok, %{value: ^value, version: 1}} = Keys.get(key)
      assert {:ok, %{entries: [%{value: ^value}]}} = Keys.list(key, limit: 1)
    end
  end

  test "a key keeps its special characters" do
    for key <- odd_names() do
      assert {:ok, _} = Keys.put(key, key)
      assert {:ok, %{entries: [%{key: ^key, value: ^key} | _]}} = Keys.list(key)
      assert {:ok, true} = Keys.delete(key)
      assert {:ok, nil} = Keys.get(key)
    end
  end

  test "a listing continues at its cursor" do
    prefix = unique() <> "/"
    for key <- ["a", "b"], do: {:ok, _} = Keys.put(prefix <> key, key)
    assert {:ok, %{entries: [%{value: "a"}], next: next}} = Keys.list(prefix, limit: 1)
    assert {:ok, %{entries: [%{value: "b"}], next: nil}} = Keys.list(prefix, after: next)
  end

  test "a write with a stale version is not done, with or without a fence" do
    {:ok, lock} = Lock.acquire(unique())

    for opts <- [[], [fence: lock]], key = unique() do
      assert {:ok, 1} = Keys.put(key, <<255>>, [if_version: 0] ++ opts)

      assert {:error, %Error{outcome: :not_done, code: "version_mismatch"}} =
               Keys.put(key, "b", [if_version: 0] ++ opts)

      assert {:ok, %{value: <<255>>}} = Keys.get(key)
      assert {:ok, true} = Keys.delete(key, [if_version: 1] ++ opts)
    end
  end

  test "a released lock fences writes and removals" do
    key = unique()
    {:ok, lock} = Lock.acquire(key)
    {:ok, 1} = Keys.put(key, "a", fence: lock)
    :ok = Lock.release(lock)

    assert {:error, %Error{outcome: :not_done, code: "fenced"}} = Keys.put(key, "b", fence: lock)
    assert {:error, %Error{code: "fenced"}} = Keys.put(key, "b", fence: lock, if_version: 1)
    assert {:error, %Error{code: "fenced"}} = Keys.delete(key, fence: lock)
    assert {:ok, %{value: "a"}} = Keys.get(key)
  end

  test "a key expires after its time to live, with or without a fence" do
    {:ok, lock} = Lock.acquire(unique())

    for opts <- [[], [fence: lock]], key = unique() do
      {:ok, 1} = Keys.put(key, "a", [ttl_ms: 100] ++ opts)
      eventually(fn -> Keys.get(key) == {:ok, nil} end)
    end
  end

  test "a misspelled or nil fence raises instead of writing" do
    key = unique()
    assert_raise ArgumentError, fn -> Keys.put(key, "a", fense: 1) end
    assert_raise FunctionClauseError, fn -> Keys.put(key, "a", fence: nil) end
    assert {:ok, nil} = Keys.get(key)
  end
end
