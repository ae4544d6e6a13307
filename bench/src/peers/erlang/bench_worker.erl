%% The Erlang end of the line protocol (deployment.rs): does rounds on request until stdin ends.
-module(bench_worker).
-export([ready/1, rounds/1, timed_rounds/1, requests/1, armed/0, failed/1]).

ready(Info) ->
    send_line("ready ~s", [Info]).

armed() ->
    send_line("armed", []).

failed(Sentence) ->
    send_line("failed ~s", [Sentence]),
    erlang:halt(1).

%% Round is a fun of the number of operations that returns how many were seen to be done. Each
%% round runs in a process of its own: this one serves stdin and has a used heap.
rounds(Round) ->
    case io:get_line("") of
        "round " ++ Rest ->
            Operations = list_to_integer(string:trim(Rest)),
            {_, Monitor} = spawn_monitor(fun() -> exit({done, Round(Operations)}) end),
            receive
                {'DOWN', Monitor, process, _, {done, Count}} -> send_line("done ~b", [Count]);
                {'DOWN', Monitor, process, _, Reason} -> send_line("failed ~0p", [Reason])
            end,
            rounds(Round);
        _ ->
            erlang:halt(0, [{flush, false}])
    end.

%% As rounds, for a Round that returns how many nanoseconds each operation took. The harness asks for
%% the quantiles afterwards, so that sorting is not timed.
timed_rounds(Round) ->
    timed_rounds(Round, []).

timed_rounds(Round, Times) ->
    case io:get_line("") of
        "round " ++ Rest ->
            Operations = list_to_integer(string:trim(Rest)),
            {_, Monitor} = spawn_monitor(fun() -> exit({done, Round(Operations)}) end),
            receive
                {'DOWN', Monitor, process, _, {done, Took}} ->
                    send_line("done ~b", [length(Took)]),
                    timed_rounds(Round, Took);
                {'DOWN', Monitor, process, _, Reason} ->
                    send_line("failed ~0p", [Reason])
            end;
        "ask quantiles" ++ _ ->
            Sorted = lists:sort(Times),
            Quantile = fun(Percent) -> lists:nth(length(Sorted) * Percent div 100 + 1, Sorted) end,
            send_line("answer ~b ~b", [Quantile(50), Quantile(99)]),
            timed_rounds(Round, Times);
        _ ->
            erlang:halt(0, [{flush, false}])
    end.

%% Answers requests. Handle is a fun of a request's words that returns a list of integers.
requests(Handle) ->
    case io:get_line("") of
        "ask " ++ Rest ->
            try Handle(string:lexemes(Rest, " \n")) of
                Numbers -> send_line("answer~s", [[[$\s, integer_to_list(N)] || N <- Numbers]])
            catch
                _:Reason -> send_line("failed ~0p", [Reason])
            end,
            requests(Handle);
        _ ->
            erlang:halt(0, [{flush, false}])
    end.

send_line(Format, Arguments) ->
    io:put_chars([io_lib:format(Format, Arguments), $\n]).
