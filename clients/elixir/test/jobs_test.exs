defmodule Purlin.JobsTest do
  use ExUnit.Case, async: true
  import Purlin.TestHelpers
  alias Purlin.{Error, Jobs}

  # No node runs this kind, so its jobs stay stored.
  @kind "elixir_test"

  test "a job is stored until it is cancelled" do
    args = %{"name" => "Zoë", "list" => [1, 2.5, nil, true]}
    {:ok, id} = Jobs.enqueue(@kind, args, after: "1h", try_timeout: "30s")

    assert {:ok, %{"state" => "scheduled", "args" => ^args, "timeout_ms" => 30_000}} =
             Jobs.get(id)

    assert {:ok, true} = Jobs.cancel(id)
    assert {:ok, %{"state" => "cancelled"}} = Jobs.get(id, wait_ms: 30_000)
    assert {:ok, false} = Jobs.cancel(id)
  end

  test "an enqueue with the same idempotency key returns the same job" do
    opts = [idempotency_key: unique()]
    {:ok, id} = Jobs.enqueue(@kind, %{n: 1}, opts)
    assert {:ok, ^id} = Jobs.enqueue(@kind, %{n: 1}, opts)
  end

  test "a job is found by its unique key" do
    key = unique() <> "/a b"
    {:ok, id} = Jobs.enqueue(@kind, %{}, unique: key)
    assert {:ok, %{"id" => ^id}} = Jobs.get("#{@kind}:#{key}")
  end

  test "the node refuses an unknown option" do
    assert {:error, %Error{outcome: :not_done, status: 422}} = Jobs.enqueue(@kind, %{}, qeue: "a")
  end
end
