defmodule Purlin.Nodes do
  @moduledoc false
  # Remembers which nodes have failed, and detects a frozen node.
  #
  # The package starts no process, so each node has a rank in a persistent term. The lowest rank is
  # tried first. Replacing a small integer there causes no global garbage collection.

  # A frozen node is left after 4 s: the wait before a probe, and twice the grace.
  @probe_after_ms 2_000
  @probe_grace_ms 1_000
  @probe_others_ms 2_000
  # Longer than a whole check, which ends its probes itself.
  @probe_max_ms 10_000

  @spec choose([node, ...]) :: node
  def choose(nodes) do
    # Connected nodes come first, because connecting to an unreachable host takes seconds.
    connected = [node() | Node.list(:connected)]
    Enum.min_by(nodes, &{:persistent_term.get({__MODULE__, &1}, 0), &1 not in connected})
  end

  # Puts `node` behind all other nodes, for all processes.
  @spec leave(node) :: :ok
  def leave(node), do: :persistent_term.put({__MODULE__, node}, next_rank())

  # Runs `operation`, which waits for `node`, and abandons it if only `others` respond to a probe.
  @spec watch(node, [node], (() -> result)) :: {:ok, result} | :frozen when result: term
  def watch(_node, [], operation), do: {:ok, operation.()}

  def watch(node, others, operation) do
    # Connecting to a frozen node blocks a process, and so does sending once the buffers are full.
    {worker, monitor} = spawn_monitor(fn -> exit({:shutdown, operation.()}) end)

    receive do
      {:DOWN, ^monitor, _, _, reason} -> result(reason)
    after
      @probe_after_ms -> await(worker, monitor, node, others)
    end
  end

  defp await(worker, monitor, node, others) do
    check = monitor_check(node, others)

    receive do
      {:DOWN, ^monitor, _, _, reason} ->
        Process.demonitor(check, [:flush])
        result(reason)

      {:DOWN, ^check, _, _, {:shutdown, :frozen}} ->
        Process.demonitor(monitor, [:flush])
        Process.exit(worker, :kill)
        :frozen

      {:DOWN, ^check, _, _, _} ->
        await(worker, monitor, node, others)
    end
  end

  defp result({:shutdown, result}), do: {:ok, result}
  defp result(crash), do: exit(crash)

  # All requests that wait for a node share one check, whose exit reason is its result.
  defp monitor_check(node, others) do
    name = :"#{__MODULE__}.#{node}"

    case Process.whereis(name) do
      nil -> elem(spawn_monitor(fn -> if register(name), do: check(node, others) end), 1)
      check -> Process.monitor(check)
    end
  end

  defp register(name) do
    Process.register(self(), name)
  rescue
    ArgumentError -> false
  end

  # The exit also ends the probes, which are linked.
  defp check(node, others) do
    start_probe(node)

    with :timeout <- await_probe(node, @probe_grace_ms),
         Enum.each(others, &start_probe/1),
         {:responded, other} <- await_probe(node, @probe_others_ms, others),
         # The delay so far may have been this program's own, or that of its network.
         :timeout <- await_probe(node, @probe_grace_ms) do
      :persistent_term.put({__MODULE__, other}, -next_rank())
      exit({:shutdown, :frozen})
    else
      _ ->
        Process.sleep(@probe_after_ms)
        exit(:shutdown)
    end
  end

  defp start_probe(node) do
    check = self()
    spawn_link(fn -> send(check, {probe(node), node}) end)
  end

  defp probe(node) do
    GenServer.call({:purlin, node}, {:request, "GET", "/v1/health/live", [], nil}, @probe_max_ms)
    :responded
  catch
    :exit, _ -> :failed
  end

  # A failed probe of `node` ends the check too, because a frozen node refuses nothing.
  defp await_probe(node, timeout, others \\ []) do
    receive do
      {_, ^node} -> :ended
      {:responded, _} = response when others != [] -> response
    after
      timeout -> :timeout
    end
  end

  defp next_rank, do: System.unique_integer([:monotonic, :positive])
end
