//! Reads JSON that another release may have written. For Purlin's own crates only.
//!
//! An error names the type and the field. A field that is dropped or a number that is rounded is reported, but not
//! refused, because programs also read a part of a value on purpose.

mod watched;

use std::{
    cell::OnceCell,
    collections::BTreeSet,
    fmt,
    sync::{PoisonError, RwLock},
};

use serde::{Deserialize, Deserializer, de::Error as _};

use self::watched::{Place, Reading, Watched};
use crate::Fnv1a;

/// The number of different losses that a process reports. The data chooses the names of unknown fields.
const REPORTED_MAX: usize = 1_024;

/// A part of the JSON that the decoded value lacks.
#[derive(Debug, Clone, Copy)]
pub struct Loss<'a> {
    owner: &'static str,
    field: &'a str,
    is_rounding: bool,
}

impl Loss<'_> {
    /// Returns `true` once in a process for each field of each type.
    #[must_use]
    pub fn is_first(&self) -> bool {
        static REPORTED: RwLock<BTreeSet<[u64; 2]>> = RwLock::new(BTreeSet::new());
        let key = [self.owner, self.field].map(|it| Fnv1a::hash(it.as_bytes()));
        let is_new = |all: &BTreeSet<_>| all.len() < REPORTED_MAX && !all.contains(&key);
        let is_new = is_new(&REPORTED.read().unwrap_or_else(PoisonError::into_inner));
        is_new && REPORTED.write().unwrap_or_else(PoisonError::into_inner).insert(key)
    }
}

impl fmt::Display for Loss<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = name(self.owner, self.field);
        match self.is_rounding {
            true => write!(f, "{place} rounds a stored number: give it a wider type"),
            false => write!(
                f,
                "{place} has a stored value that this release does not read: if you have renamed the field, add \
                 `#[serde(alias = \"…\")]`; to refuse such values, add `#[serde(deny_unknown_fields)]`"
            ),
        }
    }
}

fn name(owner: &str, field: &str) -> String {
    match (owner, field) {
        ("", _) => "the value".to_owned(),
        (_, "") => owner.to_owned(),
        _ => format!("{owner}.{}", format!("{field:.100}").escape_debug()),
    }
}

/// Decodes a `T`, and passes each loss to `report`. Serde hides the losses inside flattened, tagged and untagged types.
///
/// # Errors
/// The JSON is not a `T`.
pub fn read<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    json: D,
    report: &dyn Fn(Loss<'_>),
) -> Result<T, D::Error> {
    let reading = Reading { report, failed_at: OnceCell::new(), floats: 0.into() };
    let value = T::deserialize(Watched(json, &Place::top(&reading)));
    value.map_err(|error| match reading.failed_at.get() {
        Some(place) => D::Error::custom(format_args!("{place}: {error}")),
        None => error,
    })
}

/// Decodes the bytes of JSON with [`read`]. Without a second argument, it logs the first loss of each field.
///
/// It is a macro because this crate depends on neither `serde_json` nor `tracing`.
#[doc(hidden)]
#[macro_export]
macro_rules! read_json {
    ($bytes:expr) => {
        $crate::read_json!($bytes, &|loss| {
            if loss.is_first() {
                tracing::warn!("{loss}");
            }
        })
    };
    ($bytes:expr, $report:expr) => {{
        let mut json = serde_json::Deserializer::from_slice($bytes);
        $crate::json::read(&mut json, $report).and_then(|value| json.end().map(|()| value))
    }};
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, collections::BTreeMap};

    use serde::de::{DeserializeOwned, IgnoredAny};

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default)]
    struct Order {
        #[serde(alias = "voucher")]
        coupon: Option<String>,
        lines: Vec<Line>,
        by_id: BTreeMap<u8, Line>,
        payment: Option<Payment>,
        rate: f32,
        total: f64,
        note: IgnoredAny,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    struct Line {
        count: u128,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    enum Payment {
        Cash,
        Card { digits: u16 },
        Split(Line, Line),
    }

    /// Returns the place of each loss, or the error. The value or the error must be that of a plain read.
    fn losses<T: DeserializeOwned + PartialEq + fmt::Debug>(json: &str) -> Result<String, String> {
        let (json, found) = (json.replace('\'', "\""), RefCell::new(Vec::new()));
        let report = |it: Loss<'_>| found.borrow_mut().push(name(it.owner, it.field));
        let value: serde_json::Result<T> = read_json!(json.as_bytes(), &report);
        match serde_json::from_str::<T>(&json) {
            Ok(plain) => assert_eq!(value.as_ref().unwrap(), &plain),
            Err(plain) => {
                assert!(value.as_ref().unwrap_err().to_string().ends_with(&plain.to_string()));
            }
        }
        value.map(|_| found.take().join(" ")).map_err(|error| error.to_string())
    }

    #[test]
    fn each_dropped_value_and_rounded_number_is_named() {
        for (json, expected) in [
            ("{'voucher':'a','empty':null,'note':[1],'payment':'Cash'}", ""),
            ("{'rate':0.1,'total':9007199254740992}", ""),
            ("{'rate':0.10000000149011612,'total':-3}", ""),
            ("{'rate':7.038531e-26}", ""),
            ("{'code':'a','dry_r\\u0075n':false}", "Order.code Order.dry_run"),
            (
                "{'lines':[{'count':1,'unit':{}}],'by_id':{'7':{'x':0,'count':1}}}",
                "Line.unit Line.x",
            ),
            ("{'payment':{'Card':{'digits':1,'a\\nb':2}}}", "Payment.a\\nb"),
            ("{'payment':{'Split':[[1],{'count':1,'x':1}]}}", "Line.x"),
            ("{'rate':1234567.89,'total':9007199254740993}", "Order.rate Order.total"),
            ("{'rate':16777217}", "Order.rate"),
        ] {
            assert_eq!(losses::<Order>(json).as_deref(), Ok(expected), "{json}");
        }
        assert_eq!(losses::<f32>("0.123456789").unwrap(), "the value");
        assert_eq!(losses::<IgnoredAny>("{'a':1}").unwrap(), "");
        assert_eq!(losses::<serde_json::Value>("{'a':[1.5,null,'b']}").unwrap(), "");
    }

    #[test]
    fn an_error_names_the_innermost_type_and_field() {
        for (json, expected) in [
            ("{'lines':[{'count':'1'}]}", "Line.count: "),
            ("{'lines':[{}]}", "Line: missing field `count`"),
            ("{'payment':'Cheque'}", "Order.payment: unknown variant `Cheque`"),
            ("{'payment':{'Card':{'digits':-1}}}", "Payment.digits: invalid value"),
            ("{} x", "trailing characters"),
        ] {
            let error = losses::<Order>(json).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn a_float_that_is_too_large_stays_an_error() {
        let read: serde_json::Result<f32> = read_json!(b"1e39", &|_| ());
        assert!(read.unwrap_err().to_string().contains("out of range"));
    }

    #[test]
    fn a_loss_is_reported_once() {
        let loss = |field| Loss { owner: "Once", field, is_rounding: false }.is_first();
        assert_eq!([loss("a"), loss("b"), loss("a")], [true, true, false]);
    }
}
