defmodule Purlin.Lock do
  @moduledoc """
  A fenced lock that ends with the process that acquired it.

  A keeper process renews the lease, and releases it when the holder exits. If the lease may be
  lost, the holder receives `{:purlin_lost, lock}` once, and must stop the protected work.

  A paused holder receives that message too late. So pass `fence: lock` to `Purlin.Keys`, and send
  the fencing token `lock.token` with every write to another store.
  """

  alias Purlin.Lock.Keeper

  defstruct [:kind, :name, :token, :lease, :keeper, :transport]

  @type t :: %__MODULE__{
          kind: :lock | :election,
          name: String.t(),
          token: pos_integer,
          lease: String.t(),
          keeper: pid,
          transport: keyword
        }

  @doc """
  Acquires a lock for the calling process. The error code is `"held"` if it has another holder.

  Options: `:ttl_ms` (default 10,000), `:wait_ms` (default 0), `:owner` and `mode: :shared`.
  """
  @spec acquire(String.t(), keyword) :: Purlin.result(t)
  def acquire(name, opts \\ []) when is_binary(name), do: Keeper.acquire(:lock, name, nil, opts)

  @doc """
  Runs `fun` in the calling process while it holds the lock, and then releases the lock.

  Returns `{:lost, result}` if the lease may have ended before `fun` returned. `fun` is not
  interrupted. After `{:error, error}`, `fun` has not run.
  """
  @spec with_lock(String.t(), keyword, (t -> value)) :: Purlin.result(value) | {:lost, value}
        when value: term
  def with_lock(name, opts \\ [], fun) when is_function(fun, 1) do
    with {:ok, lock} <- acquire(name, opts) do
      try do
        result = fun.(lock)
        if held?(lock), do: {:ok, result}, else: {:lost, result}
      after
        release(lock)
      end
    end
  end

  @doc "Returns whether the lease is still usable, according to the local clock."
  @spec held?(t) :: boolean
  def held?(%__MODULE__{keeper: keeper}), do: Keeper.held?(keeper)

  @doc """
  Releases a lock or a leadership, and discards its `:purlin_lost` message. Safe to repeat.

  After an error the lease expires on its own.
  """
  @spec release(t) :: :ok | {:error, Purlin.Error.t()}
  def release(%__MODULE__{} = lock) do
    Keeper.stop(lock.keeper)

    receive do
      {:purlin_lost, ^lock} -> :ok
    after
      0 -> :ok
    end

    Keeper.release(lock)
  end

  @doc "Returns the condition for `POST /v1/kv-txn` that is true while `lock` is held."
  @spec condition(t) :: map
  def condition(%__MODULE__{} = lock), do: %{lock.kind => lock.name, :token => lock.token}
end
