Application.put_env(:purlin, :nodes, [String.to_atom(System.fetch_env!("PURLIN_NODE"))])

defmodule Purlin.TestHelpers do
  @moduledoc false

  # Returns a name that no other test or run uses.
  def unique, do: "ex-#{System.os_time()}-#{System.unique_integer([:positive])}"

  def odd_names,
    do: [".", "..", "a/b", "a/../b", "/", "a b+c", "100%", "%2F", "?x=1&y#z", "größe"]

  # Waits until `condition` returns a truthy value. The test's timeout bounds the wait.
  def eventually(condition) do
    with result when result in [nil, false] <- condition.() do
      Process.sleep(20)
      eventually(condition)
    end
  end
end

ExUnit.start(assert_receive_timeout: 30_000)

# A node that has just started may have no Raft leader yet.
Enum.reduce_while(1..300, nil, fn _, _ ->
  case Purlin.Keys.get("ready") do
    {:error, %{status: status}} when status in [503, 504] -> {:cont, Process.sleep(100)}
    {:error, error} -> raise error
    {:ok, _} -> {:halt, :ok}
  end
end)
