defmodule Purlin.Lock.Keeper do
  @moduledoc false
  # Acquires, renews and releases one lease for one holder process.
  #
  # The schedule is that of the Rust keeper. It counts from before the last successful request was
  # sent. A renewal is sent after each 20 % of the TTL, and the lease is considered lost at 75 %.
  # Renewals run in their own processes, so that a slow node cannot delay that deadline.

  use GenServer

  alias Purlin.{Error, Lock}

  @spec acquire(:lock | :election, String.t(), Purlin.body(), keyword) :: Purlin.result(Lock.t())
  def acquire(kind, name, body, opts) do
    {transport, query} = Purlin.split(opts)
    query = Keyword.validate!(query, [:wait_ms, :mode, ttl_ms: 10_000, owner: owner()])
    is_integer(query[:ttl_ms]) or raise ArgumentError, "ttl_ms must be an integer"
    transport = Keyword.put(transport, :nodes, Purlin.nodes(transport))
    {:ok, keeper} = GenServer.start(__MODULE__, self())
    lock = %Lock{kind: kind, name: name, keeper: keeper, transport: transport}
    GenServer.call(keeper, {:acquire, lock, query, body}, :infinity)
  end

  @spec held?(pid) :: boolean
  def held?(keeper) do
    GenServer.call(keeper, :held?, :infinity)
  catch
    :exit, _ -> false
  end

  @spec stop(pid) :: :ok
  def stop(keeper) do
    GenServer.stop(keeper)
  catch
    :exit, _ -> :ok
  end

  @spec release(Lock.t()) :: :ok | {:error, Error.t()}
  def release(lock) do
    opts = [query: [lease: lock.lease]] ++ lock.transport
    with {:ok, _} <- Purlin.request("DELETE", path(lock), opts), do: :ok
  end

  @impl true
  def init(holder) do
    # The link stops the holder if the keeper is killed, because nothing could notify it later.
    Process.flag(:trap_exit, true)
    Process.link(holder)
    Process.monitor(holder)
    {:ok, %{holder: holder, lock: nil, ttl: nil, renewed_at: nil, sent_at: nil}}
  end

  @impl true
  def handle_call({:acquire, lock, query, body}, _from, state) do
    {sent_at, opts} = {now(), [query: query, body: body] ++ lock.transport}

    with {:ok, grant} <- Purlin.json("POST", path(lock), opts),
         lock = %{lock | token: grant["token"], lease: grant["lease"]},
         state = %{state | lock: lock, ttl: query[:ttl_ms], renewed_at: sent_at, sent_at: sent_at},
         {:ok, state} <- confirm(state) do
      {:reply, {:ok, lock}, schedule(state)}
    else
      {:error, _} = failure -> {:stop, :normal, failure, state}
    end
  end

  def handle_call(:held?, _from, state) do
    if usable?(state), do: {:reply, true, state}, else: {:stop, :normal, false, notify(state)}
  end

  @impl true
  def handle_info({:DOWN, _, :process, holder, _}, %{holder: holder} = state) do
    if state.lock, do: release(state.lock)
    {:stop, :normal, state}
  end

  def handle_info({:EXIT, _, _}, state), do: {:noreply, state}

  def handle_info(message, state) do
    if usable?(state), do: step(message, state), else: {:stop, :normal, notify(state)}
  end

  @impl true
  def terminate(:normal, state), do: Process.unlink(state.holder)
  def terminate(_reason, _state), do: :ok

  defp step(:renew, %{lock: lock} = state) do
    {keeper, sent_at, nodes} = {self(), now(), lock.transport[:nodes]}
    # If the previous renewal has not succeeded, there is no time to try the nodes in turn.
    groups = if state.renewed_at < state.sent_at, do: Enum.map(nodes, &[&1]), else: [nodes]

    for group <- groups do
      spawn(fn -> send(keeper, {:renewal, sent_at, renew(lock, group, state.ttl)}) end)
    end

    {:noreply, schedule(%{state | sent_at: sent_at})}
  end

  defp step({:renewal, sent_at, {:ok, _}}, state),
    do: {:noreply, %{state | renewed_at: max(state.renewed_at, sent_at)}}

  defp step({:renewal, _, {:error, %Error{code: "lease_over"}}}, state),
    do: {:stop, :normal, notify(state)}

  defp step(_message, state), do: {:noreply, state}

  # After a wait in the queue, the remaining time is unknown until a renewal succeeds.
  defp confirm(%{lock: lock, ttl: ttl} = state) do
    sent_at = now()

    state =
      with true <- sent_at - state.sent_at >= div(ttl, 5),
           {:ok, _} <- renew(lock, lock.transport[:nodes], ttl) do
        %{state | renewed_at: sent_at, sent_at: sent_at}
      else
        _ -> state
      end

    if usable?(state) do
      {:ok, state}
    else
      outcome = if release(lock) == :ok, do: :not_done, else: :unknown
      text = "the #{lock.kind} #{inspect(lock.name)} was granted too late to use"
      {:error, Error.new(outcome, "granted_late", text)}
    end
  end

  defp schedule(state) do
    Process.send_after(self(), :renew, state.sent_at + div(state.ttl, 5), abs: true)
    # This is the deadline if the request sent at `sent_at` is the last to succeed.
    Process.send_after(self(), :check_deadline, state.sent_at + usable_for(state.ttl), abs: true)
    state
  end

  defp renew(lock, nodes, ttl) do
    opts = [query: [lease: lock.lease], nodes: nodes, timeout: usable_for(ttl)]
    Purlin.json("POST", path(lock) ++ ["renew"], opts)
  end

  # The lease is left to expire, which gives the holder the last 25 % of the TTL to stop.
  defp notify(state) do
    send(state.holder, {:purlin_lost, state.lock})
    state
  end

  defp usable?(state), do: now() < state.renewed_at + usable_for(state.ttl)
  defp usable_for(ttl), do: ttl - div(ttl, 4)
  defp now, do: System.monotonic_time(:millisecond)
  defp owner, do: "#{node()}/#{:erlang.pid_to_list(self())}"

  defp path(%{kind: :lock, name: name}), do: ["locks", name]
  defp path(%{kind: :election, name: name}), do: ["elections", name]
end
