%% Mnesia: one of three nodes with disc_copies of a bank. It answers the same requests as Purlin's
%% node (tables/node.rs), and the bank is that of tables/bank.rs.
-module(bench_mnesia).
-export([serve/1]).

-define(NODES, 3).
-define(CLIENTS, 64).
-define(SIZES, [{account, 100000}, {teller, 1000}, {branch, 100}]).
-define(TABLES, [account, teller, branch, history]).

serve([Folder, Number | Seeds]) ->
    % Warnings about overload would go to stdout, which carries the protocol.
    logger:set_primary_config(level, none),
    application:load(mnesia) =:= ok orelse
        bench_worker:failed("Mnesia is missing: install the Debian package erlang-mnesia"),
    % With the defaults, Mnesia rewrites its table files all the time and reports an overload.
    Settings = [{dir, Folder}, {dump_log_write_threshold, 50000}],
    ok = application:set_env([{mnesia, Settings}]),
    ok = mnesia:start(),
    {ok, _} = mnesia:change_config(extra_db_nodes, [list_to_atom(Seed) || Seed <- Seeds]),
    {atomic, ok} = mnesia:change_table_copy_type(schema, node(), disc_copies),
    bench_worker:ready(atom_to_list(node())),
    bench_worker:requests(fun(Words) -> handle(Words, list_to_integer(Number)) end).

handle(["fill"], _) ->
    [_, _, _] = Nodes = mnesia:system_info(running_db_nodes),
    Create = fun(Table, Fields) ->
        {atomic, ok} = mnesia:create_table(Table, [{disc_copies, Nodes}, {attributes, Fields}])
    end,
    Create(history, [id, account, teller, branch, amount, filler]),
    [begin Create(Table, [id, amount, filler]), fill(Table, Rows) end || {Table, Rows} <- ?SIZES],
    [0];
handle(["run", Work, Milliseconds], Number) ->
    Until = erlang:monotonic_time(millisecond) + list_to_integer(Milliseconds),
    Client = fun() -> exit({done, repeat(Work, Number, Until, 0, 0, 0)}) end,
    Monitors = [element(2, spawn_monitor(Client)) || _ <- lists:seq(Number, ?CLIENTS - 1, ?NODES)],
    Results = [receive {'DOWN', Monitor, process, _, Reason} -> {done, Result} = Reason, Result end
               || Monitor <- Monitors],
    {Counts, Sums, Slowest} = lists:unzip3(Results),
    [lists:sum(Counts), lists:sum(Sums), lists:max(Slowest)];
handle(["sums"], _) ->
    Add = fun(Row, Sum) -> Sum + element(tuple_size(Row) - 1, Row) end,
    transact(fun() ->
        Sums = [mnesia:foldl(Add, 0, Table) || Table <- ?TABLES],
        Sums ++ [mnesia:table_info(history, size)]
    end).

fill(Table, Rows) ->
    transact(fun() ->
        mnesia:write_lock_table(Table),
        [mnesia:write({Table, Id, 0, filler(84)}) || Id <- lists:seq(0, Rows - 1)]
    end).

repeat(Work, Number, Until, Count, Sum, Slowest) ->
    case erlang:monotonic_time(millisecond) < Until of
        true ->
            {Micros, Amount} = timer:tc(fun() -> work(Work, Number) end),
            repeat(Work, Number, Until, Count + 1, Sum + Amount, max(Slowest, Micros));
        false ->
            {Count, Sum, Slowest}
    end.

%% sync_log flushes only the log of the client's node. Purlin waits for two disks.
work("deposit-flushed", Number) ->
    Amount = work("deposit", Number),
    ok = mnesia:sync_log(),
    Amount;
work("deposit", Number) ->
    Keys = [{Table, rand:uniform(Rows) - 1} || {Table, Rows} <- ?SIZES],
    [{_, Account}, {_, Teller}, {_, Branch}] = Keys,
    Amount = rand:uniform(10001) - 5001,
    Id = erlang:unique_integer([positive]) * ?NODES + Number,
    transact(fun() ->
        [add(Table, Key, Amount) || {Table, Key} <- Keys],
        mnesia:write({history, Id, Account, Teller, Branch, Amount, filler(22)})
    end),
    Amount.

%% The read takes the write lock, which saves a round trip and a lock upgrade.
add(Table, Key, Amount) ->
    [{_, _, Before, Filler}] = mnesia:read(Table, Key, write),
    mnesia:write({Table, Key, Before + Amount, Filler}).

transact(Body) ->
    {atomic, Result} = mnesia:transaction(Body),
    Result.

filler(Bytes) ->
    binary:copy(<<"x">>, Bytes).
