%% ra, the Raft library of RabbitMQ: three nodes, the client in a process of the leader's node.
-module(bench_ra).
-behaviour(ra_machine).
-compile({no_auto_import, [apply/3]}).
-export([passive/1, drive/1, init/1, apply/3]).

%% Maximum number of pipelined commands in flight.
-define(IN_FLIGHT, 512).
-define(VALUE, <<7:2048>>).
-define(TIMEOUT, 60000).

%% Counts commands, and releases the log for compaction every 4,096 entries.
init(_) ->
    0.

apply(#{index := Index}, {put, _Value}, Count) when Index rem 4096 =:= 0 ->
    {Count + 1, Count + 1, [{release_cursor, Index, Count + 1}]};
apply(_, {put, _Value}, Count) ->
    {Count + 1, Count + 1}.

%% A passive cluster member.
passive([Folder]) ->
    start(Folder),
    bench_worker:ready(atom_to_list(node())),
    bench_worker:rounds(fun(_) -> 0 end).

%% The leader, which runs Work with the given number of clients.
drive([Folder, Work, Clients | Nodes]) ->
    start(Folder),
    Others = [list_to_atom(Node) || Node <- Nodes],
    [pong = net_adm:ping(Node) || Node <- Others],
    Local = {bench, node()},
    Servers = [Local | [{bench, Node} || Node <- Others]],
    {ok, _, _} = ra:start_cluster(default, bench, {module, ?MODULE, #{}}, Servers),
    lead(Local),
    bench_worker:ready(""),
    Do = operation(Work, Local),
    bench_worker:timed_rounds(fun(Count) -> work(Do, list_to_integer(Clients), Count) end).

start(Folder) ->
    {ok, _} = ra:start_in(Folder).

%% Transfers leadership to this node.
lead(Local) ->
    case ra:members(Local) of
        {ok, _, Local} -> ok;
        {ok, _, Leader} -> ra:transfer_leadership(Leader, Local), timer:sleep(100), lead(Local);
        _ -> timer:sleep(100), lead(Local)
    end.

operation("write", Local) ->
    fun() -> {ok, _, _} = ra:process_command(Local, {put, ?VALUE}, ?TIMEOUT) end;
operation("read", Local) ->
    fun() -> {ok, _, _} = ra:consistent_query(Local, fun(Count) -> Count end, ?TIMEOUT) end;
operation("pipeline", Local) ->
    {pipeline, Local}.

%% How long each of Count operations took.
work({pipeline, Local}, 1, Count) ->
    pipeline(Local, Count, 0, #{}, []);
work(Do, Clients, Count) ->
    Each = Count div Clients,
    Monitors = [element(2, spawn_monitor(fun() -> exit({timings, repeat(Do, Each, [])}) end))
                || _ <- lists:seq(1, Clients)],
    lists:append([receive {'DOWN', Monitor, process, _, {timings, Times}} -> Times end
                  || Monitor <- Monitors]).

repeat(_, 0, Times) -> Times;
repeat(Do, Left, Times) ->
    Began = erlang:monotonic_time(nanosecond),
    Do(),
    repeat(Do, Left - 1, [erlang:monotonic_time(nanosecond) - Began | Times]).

pipeline(_, 0, 0, _, Times) -> Times;
pipeline(Local, Left, InFlight, Began, Times) when Left > 0, InFlight < ?IN_FLIGHT ->
    ok = ra:pipeline_command(Local, {put, ?VALUE}, Left, normal),
    pipeline(Local, Left - 1, InFlight + 1, Began#{Left => erlang:monotonic_time(nanosecond)}, Times);
pipeline(Local, Left, InFlight, Began, Times) ->
    receive
        {ra_event, _, {applied, Applied}} ->
            Now = erlang:monotonic_time(nanosecond),
            {Pending, All} = lists:foldl(
                fun({Id, _}, {Pending, All}) ->
                    {SentAt, Rest} = maps:take(Id, Pending),
                    {Rest, [Now - SentAt | All]}
                end, {Began, Times}, Applied),
            pipeline(Local, Left, InFlight - length(Applied), Pending, All)
    end.
