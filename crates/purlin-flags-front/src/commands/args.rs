//! Arguments of `purlin flag`.

use clap::{Args, Subcommand};
use purlin_command::parsers::key_value;

/// The author and reason of a flag change, recorded in the flag's audit history.
#[derive(Debug, Args)]
pub(crate) struct Signature {
    /// Author of the change
    #[arg(
        long,
        env = "USER",
        hide_env_values = true,
        default_value = "anonymous",
        allow_hyphen_values = true
    )]
    pub(crate) who: String,
    /// Reason for the change, recorded in the audit history
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub(crate) why: String,
}

#[derive(Debug, Subcommand)]
pub(crate) enum FlagCommand {
    /// List flags with their state and the author of the last change
    #[command(after_help = "Examples:\n  purlin flag ls\n  purlin flag ls shop/")]
    Ls {
        /// Only names with this prefix
        #[arg(default_value = "")]
        prefix: String,
    },
    /// Print a flag's definition as JSON, ready for `flag set`
    #[command(after_help = "Examples:\n  purlin flag get shop/new-cart > new-cart.json")]
    Get {
        /// The flag
        name: String,
    },
    /// Set a flag's complete definition
    #[command(after_help = "\
Examples:
  purlin flag set shop/new-cart '{\"otherwise\": {\"basis_points\": 2500}}' --why 'first quarter'
  purlin flag set shop/new-cart - --why 'staff first' < new-cart.json
  purlin flag set beta '{\"rules\": [{\"groups\": [\"staff\"], \"then\": \"on\"}], \"otherwise\": \"off\"}'

Rules are read from the top and the first that matches decides; `otherwise` applies if none does.
The kill switch stays as it is unless the definition sets `killed`.")]
    Set {
        /// The flag
        name: String,
        /// The definition as JSON; '-' reads standard input
        definition: String,
        #[command(flatten)]
        signature: Signature,
    },
    /// Turn a flag on for all actors that match no rule; creates the flag if necessary
    #[command(after_help = "Examples:\n  purlin flag on shop/new-cart --why 'launch day'")]
    On {
        /// The flag
        name: String,
        #[command(flatten)]
        signature: Signature,
    },
    /// Turn a flag off for all actors that match no rule; creates the flag if necessary
    #[command(after_help = "Examples:\n  purlin flag off shop/new-cart --why 'not yet'")]
    Off {
        /// The flag
        name: String,
        #[command(flatten)]
        signature: Signature,
    },
    /// Turn a flag on for a percentage of actors, always the same ones
    #[command(after_help = "\
Examples:
  purlin flag percent shop/new-cart 10 --why 'first tenth'
  purlin flag percent shop/new-cart 0.5

Raising the percentage only adds actors: those included at 10 % are also included at 20 %.")]
    Percent {
        /// The flag
        name: String,
        /// 0 to 100, with up to two decimals
        #[arg(value_parser = basis_points)]
        percent: u16,
        #[command(flatten)]
        signature: Signature,
    },
    /// Set the kill switch: turn a flag off for all actors at once, regardless of its rules
    #[command(after_help = "Examples:\n  purlin flag kill shop/new-cart --why 'it loses carts'")]
    Kill {
        /// The flag
        name: String,
        #[command(flatten)]
        signature: Signature,
    },
    /// Clear the kill switch, so that the flag's definition applies again
    #[command(after_help = "Examples:\n  purlin flag unkill shop/new-cart --why 'fixed in 1.4.2'")]
    Unkill {
        /// The flag
        name: String,
        #[command(flatten)]
        signature: Signature,
    },
    /// Evaluate a flag for an actor and print the reason for the result
    #[command(after_help = "\
Examples:
  purlin flag eval shop/new-cart --actor user-4711
  purlin flag eval shop/new-cart --actor ada --group staff --attribute country=de

Prints `on` or `off` and the reason; an unknown flag is off. The exit code is 0 either way.")]
    Eval {
        /// The flag
        name: String,
        /// The actor, such as a user id; without one, percentage rollouts evaluate to off
        #[arg(long, allow_hyphen_values = true)]
        actor: Option<String>,
        /// A group the actor is in; may be given several times
        #[arg(long = "group", value_name = "GROUP", allow_hyphen_values = true)]
        groups: Vec<String>,
        /// An attribute of the actor; may be given several times
        #[arg(long = "attribute", value_name = "NAME=VALUE", value_parser = key_value, allow_hyphen_values = true)]
        attributes: Vec<(String, String)>,
    },
    /// Print a flag's changes with author, time and reason, newest first
    #[command(after_help = "Examples:\n  purlin flag audit shop/new-cart")]
    Audit {
        /// The flag
        name: String,
    },
    /// Delete a flag, which turns it off for all actors; its audit history is kept
    #[command(after_help = "Examples:\n  purlin flag delete shop/new-cart --why 'fully launched'")]
    Delete {
        /// The flag
        name: String,
        #[command(flatten)]
        signature: Signature,
    },
}

/// Parses a percentage into basis points (`12.5` is 1250) without floating-point arithmetic.
fn basis_points(text: &str) -> Result<u16, String> {
    let bad = || format!("{text:?} is not a number from 0 to 100 with at most two decimals");
    let (whole, part) = text.split_once('.').unwrap_or((text, ""));
    if part.len() > 2 || !part.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(bad());
    }
    let whole: u16 = whole.parse().map_err(|_not_a_number| bad())?;
    let part: u16 = format!("{part:0<2}").parse().map_err(|_not_a_number| bad())?;
    let points = whole.checked_mul(100).and_then(|points| points.checked_add(part));
    points.filter(|points| *points <= 10_000).ok_or_else(bad)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_percentage_parses_to_basis_points() {
        for (text, points) in
            [("0", 0), ("10", 1000), ("0.5", 50), ("33.33", 3333), ("100", 10_000)]
        {
            assert_eq!(super::basis_points(text), Ok(points), "{text}");
        }
        for text in ["100.01", "-1", "", "1.234", "1.x", "700", "1e2"] {
            assert!(super::basis_points(text).is_err(), "{text}");
        }
    }
}
