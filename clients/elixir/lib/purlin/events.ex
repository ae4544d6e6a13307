defmodule Purlin.Events do
  @moduledoc """
  The event store and its persistent subscriptions. Results are maps with string keys.

  Every function takes the option `:scope`, by default `"default"`.
  """

  @doc """
  Appends events to a stream, all or none, and returns the version of the last one.

  An event is a map with `:type`, and optionally `:data`, `:tags`, `:metadata` and `:id`. If every
  event has an id, the call is safe to repeat.

  `:expect` is the version that the stream must have, `:none`, `:exists` or `:any` (default).
  Otherwise the error code is `"version_mismatch"`.
  """
  @spec append(String.t(), [map], keyword) :: Purlin.result(pos_integer)
  def append(stream, events, opts \\ []) do
    {path, transport, fields} = split(["events"], opts)
    events = Enum.map(events, &(&1 |> Map.delete("stream") |> Map.put(:stream, stream)))
    body = fields |> Map.new() |> Map.put(:events, events) |> Map.replace_lazy(:expect, &expect/1)

    with {:ok, report} <- Purlin.json("POST", path, [body: {:json, body}] ++ transport),
         do: {:ok, report["version"]}
  end

  @doc """
  Reads a page of events, oldest first. Pass `page["next"]` as `:after` until it is `nil`.

  Options: `:stream`, `:prefix`, `:type`, `:tag`, `:after` and `:limit`.
  """
  @spec read(keyword) :: Purlin.result(map)
  def read(opts \\ []) do
    {path, transport, query} = split(["events"], opts)
    Purlin.json("GET", path, [query: query] ++ transport)
  end

  @doc """
  Creates a persistent subscription, or replaces its definition and keeps its position.

  Options are fields of the definition, such as `query: [%{types: ["Opened"]}]` or `lanes: 4`.
  """
  @spec put_subscription(String.t(), keyword) :: :ok | {:error, Purlin.Error.t()}
  def put_subscription(name, opts \\ []), do: write("PUT", ["subscriptions", name], opts)

  @doc """
  Claims the next batch of a subscription, or returns `{:ok, nil}` if none arrives in `:wait_ms`.

  Handle `batch["events"]`, and then call `ack/3` or `fail/4`. Delivery is at least once.
  """
  @spec claim(String.t(), keyword) :: Purlin.result(map | nil)
  def claim(name, opts \\ []) do
    {path, transport, query} = split(["subscriptions", name, "claim"], opts)

    with {:ok, batch} <- Purlin.json("POST", path, [query: query] ++ transport),
         do: {:ok, if(batch["receipt"], do: batch)}
  end

  @doc ~S'Acknowledges a batch. The error code is `"claim_ended"` if the claim has expired.'
  @spec ack(String.t(), map, keyword) :: :ok | {:error, Purlin.Error.t()}
  def ack(name, %{"receipt" => receipt}, opts \\ []),
    do: write("POST", ["subscriptions", name, "ack"], [receipt: receipt] ++ opts)

  @doc """
  Reports that a batch was not handled, so that its events are delivered again.

  With `temporary: true` the failure never makes an event a dead letter.
  """
  @spec fail(String.t(), map, String.t(), keyword) :: :ok | {:error, Purlin.Error.t()}
  def fail(name, %{"receipt" => receipt}, error, opts \\ []),
    do: write("POST", ["subscriptions", name, "fail"], [receipt: receipt, error: error] ++ opts)

  defp write(method, segments, opts) do
    {path, transport, fields} = split(segments, opts)
    opts = [body: {:json, Map.new(fields)}] ++ transport
    with {:ok, _} <- Purlin.request(method, path, opts), do: :ok
  end

  defp split(segments, opts) do
    {scope, opts} = Keyword.pop(opts, :scope, "default")
    {transport, rest} = Purlin.split(opts)
    {["eventstore", scope | segments], transport, rest}
  end

  defp expect(word) when word in [:none, :exists, :any], do: Atom.to_string(word)
  defp expect(version), do: version
end
