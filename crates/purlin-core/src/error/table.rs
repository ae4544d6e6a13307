//! The table that gives each variant of an error its outcome and its advice.

/// Implements `outcome()` and `advice()` for an error of a Purlin crate, from one table.
///
/// A row lists variants, then their [`Outcome`](crate::Outcome) and [`Advice`](crate::Advice). It
/// may match a variant's fields and have a guard. The first matching row applies.
///
/// ```
/// enum SendError { Full { limit: usize }, Closed, TimedOut(u32) }
/// purlin_core::outcomes!(SendError {
///     Full | Closed => NotDone, Retry;
///     TimedOut(0) => NotDone, GiveUp;
///     TimedOut => Unknown, SameRequestIdOnly;
/// });
/// assert_eq!(SendError::TimedOut(5).outcome(), purlin_core::Outcome::Unknown);
///
/// struct Stopped;
/// purlin_core::outcomes!(Stopped => NotDone, GiveUp);
/// ```
///
/// There is no wildcard, so a variant without a row does not compile:
///
/// ```compile_fail,E0004
/// enum SendError { Closed, TimedOut }
/// purlin_core::outcomes!(SendError { Closed => NotDone, Retry; });
/// ```
#[doc(hidden)]
#[macro_export]
macro_rules! outcomes {
    ($error:ident => $outcome:ident, $advice:ident) => {
        impl $error {
            #[doc = concat!("Always returns the outcome `", stringify!($outcome), "`.")]
            #[must_use]
            pub fn outcome(&self) -> $crate::Outcome {
                $crate::Outcome::$outcome
            }

            #[doc = concat!("Always returns the advice `", stringify!($advice), "`.")]
            #[must_use]
            pub fn advice(&self) -> $crate::Advice {
                $crate::Advice::$advice
            }
        }
    };
    ($error:ident {$(
        $($variant:ident $(($($tuple:tt)*))? $({$($named:tt)*})?)|+ $(if $guard:expr)?
            => $outcome:expr, $advice:expr;
    )+}) => {
        #[allow(unused_variables, reason = "a row may bind a field for only one of its columns")]
        impl $error {
            /// Returns whether the operation may have taken effect.
            ///
            $(#[doc = concat!(
                "- `", stringify!($($variant $(($($tuple)*))? $({$($named)*})?)|+ $(if $guard)?),
                "`: `", stringify!($outcome), "`"
            )])+
            #[must_use]
            pub fn outcome(&self) -> $crate::Outcome {
                use $crate::Outcome::*;
                match self {$(
                    $($crate::outcomes!(@pattern $variant $(($($tuple)*))? $({$($named)*})?))|+
                        $(if $guard)? => $outcome,
                )+}
            }

            /// Returns whether and how the caller may retry.
            ///
            $(#[doc = concat!(
                "- `", stringify!($($variant $(($($tuple)*))? $({$($named)*})?)|+ $(if $guard)?),
                "`: `", stringify!($advice), "`"
            )])+
            #[must_use]
            pub fn advice(&self) -> $crate::Advice {
                use $crate::Advice::*;
                match self {$(
                    $($crate::outcomes!(@pattern $variant $(($($tuple)*))? $({$($named)*})?))|+
                        $(if $guard)? => $advice,
                )+}
            }
        }
    };
    (@pattern $variant:ident) => { Self::$variant { .. } };
    (@pattern $variant:ident $fields:tt) => { Self::$variant $fields };
}
