defmodule Purlin.MixProject do
  use Mix.Project

  def project do
    [
      app: :purlin,
      version: "0.1.3",
      elixir: "~> 1.14",
      description: "A client for a Purlin cluster, over Erlang distribution",
      package: [licenses: ["Apache-2.0", "MIT"]]
    ]
  end

  def application, do: []
end
