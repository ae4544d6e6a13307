//! Runs every example program.

#![expect(clippy::unwrap_used, reason = "a failed set-up fails the test")]

mod bank;
#[cfg(feature = "rabbitmq")]
mod billing;
mod chat_web;
mod elixir_service;
mod examples;
mod guide;
mod order_saga;
mod retry_storm;
mod shop;
mod under_a_partition;
