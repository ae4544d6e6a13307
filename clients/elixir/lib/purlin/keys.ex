defmodule Purlin.Keys do
  @moduledoc "The strongly consistent key-value store. Keys are UTF-8 text, and values are binaries."

  alias Purlin.{Error, Lock}

  @type entry :: %{key: String.t(), value: binary, version: pos_integer}

  @doc "Reads a key, or returns `{:ok, nil}` if it is absent. Option: `read: :lease | :stale`."
  @spec get(String.t(), keyword) :: Purlin.result(entry | nil)
  def get(key, opts \\ []) do
    {transport, query} = Purlin.split(opts)

    case Purlin.request("GET", ["kv", key], [query: query] ++ transport) do
      {:ok, %{headers: headers, body: {_form, value}}} ->
        {_, version} = List.keyfind!(headers, "purlin-version", 0)
        {:ok, %{key: key, value: value, version: String.to_integer(version)}}

      {:error, %Error{code: "absent"}} ->
        {:ok, nil}

      {:error, _} = failure ->
        failure
    end
  end

  @doc "Lists a page of the keys with a prefix. Pass `next` as `:after` until it is `nil`."
  @spec list(String.t(), keyword) :: Purlin.result(%{entries: [entry], next: String.t() | nil})
  def list(prefix, opts \\ []) do
    {transport, query} = Purlin.split(opts)

    with {:ok, page} <-
           Purlin.json("GET", ["kv"], [query: [prefix: prefix] ++ query] ++ transport) do
      entries =
        for entry <- page["entries"],
            do: %{key: entry["key"], value: Purlin.bytes(entry), version: entry["version"]}

      {:ok, %{entries: entries, next: page["next"]}}
    end
  end

  @doc """
  Writes a key and returns its new version.

    * `:if_version` - the version that the key must have, or 0 if it must be absent. Otherwise the
      error code is `"version_mismatch"`.
    * `:fence` - a `Purlin.Lock` that the cluster must still list as held. Otherwise the error code
      is `"fenced"`.
    * `:ttl_ms` - the time after which the key is removed.
  """
  @spec put(String.t(), binary, keyword) :: Purlin.result(pos_integer)
  def put(key, value, opts \\ []) when is_binary(value) do
    {transport, query} = Purlin.split(opts)
    validate!(query, [:if_version, :fence, :ttl_ms])

    result =
      if Keyword.has_key?(query, :fence) do
        put = %{key: key, value_base64: Base.encode64(value), ttl_ms: query[:ttl_ms]}
        fenced(key, %{put: put}, query, transport)
      else
        Purlin.json("PUT", ["kv", key], [query: query, body: {:binary, value}] ++ transport)
      end

    with {:ok, report} <- result, do: {:ok, report["version"]}
  end

  @doc "Removes a key and returns whether it existed. Takes `:if_version` and `:fence` like `put/3`."
  @spec delete(String.t(), keyword) :: Purlin.result(boolean)
  def delete(key, opts \\ []) do
    {transport, query} = Purlin.split(opts)
    validate!(query, [:if_version, :fence])

    result =
      if Keyword.has_key?(query, :fence),
        do: fenced(key, %{delete: key}, query, transport),
        else: Purlin.json("DELETE", ["kv", key], [query: query] ++ transport)

    with {:ok, report} <- result, do: {:ok, report["removed"]}
  end

  defp validate!(query, allowed) do
    Keyword.validate!(query, allowed)

    if Keyword.get(query, :if_version, 0) == nil,
      do: raise(ArgumentError, "if_version is nil: pass 0 for a key that must be absent")
  end

  defp fenced(key, operation, query, transport) do
    {lock, expected} = {query[:fence], query[:if_version]}
    versions = if expected, do: [%{key: key, version: expected}], else: []
    # The read shows which of the two conditions failed.
    reads = if expected, do: [%{get: key}], else: []
    body = %{if: [Lock.condition(lock) | versions], then: [operation], else: reads}
    transport = Keyword.merge(lock.transport, transport)

    case Purlin.json("POST", ["kv-txn"], [body: {:json, body}] ++ transport) do
      {:ok, %{"succeeded" => true, "results" => [result]}} ->
        {:ok, result}

      {:ok, %{"succeeded" => false, "results" => results}} ->
        {:error, refusal(lock, expected, List.first(results)["entry"]["version"] || 0)}

      {:error, _} = failure ->
        failure
    end
  end

  defp refusal(lock, expected, version) when expected in [nil, version] do
    text = "token #{lock.token} no longer holds the #{lock.kind} #{inspect(lock.name)}"
    Error.new(:not_done, "fenced", text)
  end

  defp refusal(_lock, expected, version),
    do:
      Error.new(:not_done, "version_mismatch", "the key has version #{version}, not #{expected}")
end
