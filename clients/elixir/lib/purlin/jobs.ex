defmodule Purlin.Jobs do
  @moduledoc """
  Enqueues, reads and cancels jobs and workflows. Purlin nodes run them: the HTTP API has no route
  by which another process could claim a job.
  """

  @doc """
  Enqueues a job and returns its id.

  `:idempotency_key` makes the call safe to repeat after an unknown outcome. The other options are
  fields of the job, such as `queue: "mail"`, `after: "5m"`, `tries: 3` or `unique: "order-7"`.
  `try_timeout: "30s"` limits the time of one try.
  """
  @spec enqueue(String.t(), term, keyword) :: Purlin.result(pos_integer)
  def enqueue(kind, args, opts \\ []) do
    {transport, fields} = Purlin.split(opts)
    {key, fields} = Keyword.pop(fields, :idempotency_key)
    # `:timeout` belongs to the transport, so the job's field of that name has another option.
    {limit, fields} = Keyword.pop(fields, :try_timeout)
    job = Map.new(fields ++ [kind: kind, args: args, timeout: limit])
    headers = if key, do: [{"idempotency-key", key}], else: []
    opts = [body: {:json, job}, headers: headers] ++ transport

    with {:ok, report} <- Purlin.json("POST", ["jobs"], opts), do: {:ok, hd(report["jobs"])["id"]}
  end

  @doc """
  Returns a job by its id or by `"KIND:UNIQUE_KEY"`, as a map with string keys.

  `:wait_ms` waits up to that long for the job to end. Check `job["state"]` afterwards.
  """
  @spec get(pos_integer | String.t(), keyword) :: Purlin.result(map)
  def get(id, opts \\ []) do
    {transport, query} = Purlin.split(opts)

    with {:ok, detail} <- Purlin.json("GET", ["jobs", id], [query: query] ++ transport),
         do: {:ok, detail["job"]}
  end

  @doc "Cancels a job, and returns whether it was unfinished."
  @spec cancel(pos_integer, keyword) :: Purlin.result(boolean)
  def cancel(id, opts \\ []) when is_integer(id) do
    opts = [body: {:json, %{ids: [id]}}] ++ Keyword.validate!(opts, [:nodes, :timeout])

    with {:ok, report} <- Purlin.json("POST", ["jobs", "cancel"], opts),
         do: {:ok, report["changed"] > 0}
  end
end
