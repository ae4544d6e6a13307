defmodule Purlin.Error do
  @moduledoc """
  A request that did not succeed.

    * `:outcome` - `:not_done` if nothing changed, `:unknown` if the request may have taken effect.
    * `:code` - a stable identifier, such as `"version_mismatch"`.
    * `:status` and `:problem` - the HTTP status and the problem document, if a node sent them.
  """

  defexception [:outcome, :code, :message, :status, problem: %{}]

  @type outcome :: :not_done | :unknown
  @type t :: %__MODULE__{
          outcome: outcome,
          code: String.t(),
          message: String.t(),
          status: integer | nil,
          problem: map
        }

  @doc false
  @spec new(outcome, String.t(), String.t()) :: t
  def new(outcome, code, message), do: %__MODULE__{outcome: outcome, code: code, message: message}

  @doc false
  @spec unreachable(node) :: t
  def unreachable(node) do
    advice = if Node.alive?(), do: "check its name and the cookie", else: "start with --name"
    new(:not_done, "unreachable", "cannot connect to #{node}: #{advice}")
  end

  @doc false
  @spec from_exit(node, term) :: t
  def from_exit(node, {:purlin, outcome, text}) when outcome in [:not_done, :unknown],
    do: new(outcome, "call_failed", "#{node}: #{text}")

  def from_exit(node, :noproc),
    do: new(:not_done, "noproc", "#{node} serves no requests: set beam.token_file on that node")

  def from_exit(node, :timeout), do: new(:unknown, "timeout", "#{node} did not reply in time")

  def from_exit(node, reason),
    do: new(:unknown, "disconnected", "the call to #{node} ended: #{inspect(reason)}")

  @doc false
  @spec from_response(integer, Purlin.body()) :: t
  def from_response(status, body) do
    problem = problem(body)

    outcome =
      case problem["outcome"] do
        "not_done" -> :not_done
        nil when status < 500 -> :not_done
        _ -> :unknown
      end

    message = problem["detail"] || "the node responded with status #{status}"
    %{new(outcome, problem["code"] || "bad_reply", message) | status: status, problem: problem}
  end

  defp problem({:json, %{} = problem}), do: problem

  # Elixir 1.14 has no JSON decoder. The fields that callers branch on are plain words.
  defp problem({:binary, text}) do
    fields = Regex.scan(~r/"(code|outcome|advice)"\s*:\s*"(\w+)"/, text)
    Map.new(fields, fn [_, name, value] -> {name, value} end)
  end

  defp problem(_), do: %{}
end
