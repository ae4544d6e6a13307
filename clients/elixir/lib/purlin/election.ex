defmodule Purlin.Election do
  @moduledoc """
  Leader election. A leadership is a `Purlin.Lock`: it has a fencing token, ends with the calling
  process, and sends `{:purlin_lost, leadership}` when its lease may be lost.
  """

  alias Purlin.Lock

  @type leader :: %{value: binary, owner: String.t(), token: pos_integer}

  @doc """
  Makes the calling process the leader, and publishes `value` while it leads.

  Options: `:ttl_ms`, `:wait_ms` and `:owner`, as for `Purlin.Lock.acquire/2`. The error code is
  `"held"` if another candidate still leads after the wait.
  """
  @spec campaign(String.t(), binary, keyword) :: Purlin.result(Lock.t())
  def campaign(name, value, opts \\ []) when is_binary(name) and is_binary(value),
    do: Lock.Keeper.acquire(:election, name, {:binary, value}, opts)

  @doc "Ends a leadership. Safe to repeat."
  @spec resign(Lock.t()) :: :ok | {:error, Purlin.Error.t()}
  defdelegate resign(leadership), to: Lock, as: :release

  @doc "Returns the current leader, or `{:ok, nil}`. Takes one request per 1,000 elections."
  @spec leader(String.t(), keyword) :: Purlin.result(leader | nil)
  def leader(name, opts \\ []), do: find(name, nil, Keyword.validate!(opts, [:nodes, :timeout]))

  # The route of a single election is an event stream, which the transport does not carry.
  defp find(name, cursor, opts) do
    with {:ok, page} <- Purlin.json("GET", ["elections"], [query: [after: cursor]] ++ opts) do
      case {Enum.find(page["elections"], &(&1["name"] == name)), page["next"]} do
        {%{"leader" => %{"token" => token} = leader}, _} when token != nil ->
          {:ok, %{value: Purlin.bytes(leader), owner: leader["owner"], token: token}}

        {nil, next} when next != nil ->
          find(name, next, opts)

        _ ->
          {:ok, nil}
      end
    end
  end
end
