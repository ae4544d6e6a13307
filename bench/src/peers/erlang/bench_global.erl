%% Unique names of a cluster with Erlang's own global.
-module(bench_global).
-export([passive/0, register/1]).

%% A passive cluster member.
passive() ->
    bench_worker:ready(atom_to_list(node())),
    bench_worker:rounds(fun(_) -> 0 end).

%% The node with the one caller. register_name answers when all nodes have the name.
register(Nodes) ->
    [pong = net_adm:ping(list_to_atom(Node)) || Node <- Nodes],
    ok = global:sync(),
    wait_for_mesh([list_to_atom(Node) || Node <- Nodes], length(Nodes)),
    bench_worker:ready(""),
    bench_worker:rounds(fun(Names) -> names(make_ref(), Names) end).

%% Each of the others sees this node and the others.
wait_for_mesh(Nodes, Peers) ->
    case [Node || Node <- Nodes, length(rpc:call(Node, erlang, nodes, [])) =/= Peers] of
        [] -> ok;
        _ -> timer:sleep(10), wait_for_mesh(Nodes, Peers)
    end.

%% A process may have one name only; spawning it costs a thousandth of a registration.
names(Round, Names) ->
    [yes = global:register_name({Round, N}, spawn(fun idle/0)) || N <- lists:seq(1, Names)],
    Names.

idle() ->
    receive stop -> ok end.
