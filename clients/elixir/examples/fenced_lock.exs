# Holder A is paused for longer than its lease. B takes the lock, and A's late write is refused.
#
#   PURLIN_NODE=purlin@127.0.0.1 elixir --name example@127.0.0.1 --cookie COOKIE \
#     -S mix run examples/fenced_lock.exs

alias Purlin.{Keys, Lock}

Application.put_env(:purlin, :nodes, [String.to_atom(System.fetch_env!("PURLIN_NODE"))])
main = self()

a =
  Task.async(fn ->
    {:ok, lock} = Lock.acquire("example/books", ttl_ms: 2_000, wait_ms: 30_000)
    {:ok, _} = Keys.put("example/balance", "from A", fence: lock)
    IO.puts("A holds the lock with token #{lock.token} and has written")
    send(main, {:acquired, lock})

    receive do
      :continue -> Keys.put("example/balance", "from A, late", fence: lock)
    end
  end)

paused = receive do: ({:acquired, lock} -> [a.pid, lock.keeper])
Enum.each(paused, &:erlang.suspend_process/1)
IO.puts("A and its keeper are paused, so the lease expires")

{:ok, lock} = Lock.acquire("example/books", wait_ms: 30_000)
{:ok, _} = Keys.put("example/balance", "from B", fence: lock)
IO.puts("B holds the lock with token #{lock.token} and has written")

send(a.pid, :continue)
Enum.each(paused, &:erlang.resume_process/1)
late_write = Task.await(a, 30_000)
{:ok, %{value: value}} = Keys.get("example/balance")
:ok = Lock.release(lock)

case {late_write, value} do
  {{:error, %Purlin.Error{code: "fenced"} = error}, "from B"} ->
    IO.puts("A resumed, and its write was refused: #{error.message}")
    IO.puts("The value is still #{inspect(value)}")

  _ ->
    IO.puts(:stderr, "A's write was not fenced: #{inspect(late_write)}, value #{inspect(value)}")
    System.halt(1)
end
