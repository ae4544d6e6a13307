//! The exchange that closes an idle connection. A pure state machine.
//!
//! ```text
//! A                                  B
//! Propose  ------------------------> ignored unless B finds the connection idle too
//!          <------------------------ Retire    step 1: the sender starts no more messages here
//! Retire   ------------------------>
//! Finish   <-----------------------> Finish    step 2: the sender owes no more replies
//! ```
//!
//! Either side can send a message while a signal is in flight, so no side can know that the
//! connection is unused. The steps therefore never depend on that. A message that precedes `Retire`
//! is delivered, and its reply still uses this connection. A later message waits for the next
//! connection, which opens only after both `Retire` signals, and so cannot overtake.

/// A step of the exchange. It travels in the flags of a credit frame that returns no credit, which
/// releases without the exchange ignore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Signal {
    Propose = 4,
    Retire = 8,
    Finish = 16,
}

impl Signal {
    pub(crate) fn from_flags(flags: u8) -> Option<Self> {
        [Self::Propose, Self::Retire, Self::Finish].into_iter().find(|it| *it as u8 == flags)
    }
}

/// How this side uses the connection at the moment of a step.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Usage {
    /// No recent message, no reply owed and no credit withheld.
    pub(crate) is_idle: bool,
    /// This side keeps the connection even if it is idle.
    pub(crate) is_kept: bool,
    /// All bytes are written to the socket.
    pub(crate) is_flushed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Input {
    /// A periodic check. `may_propose` limits the rate of proposals.
    Tick {
        may_propose: bool,
    },
    Received(Signal),
    /// Replaces the connection, even if it is in use.
    Retire,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Output {
    Send(Signal),
    /// Allow the next connection to open.
    Release,
    Close,
}

/// The last step that one side has announced.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Open,
    Retired,
    Finished,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Exchange {
    ours: Stage,
    theirs: Stage,
}

impl Exchange {
    pub(crate) fn step(&mut self, input: Input, usage: Usage, out: &mut Vec<Output>) {
        let is_unused = self.ours == Stage::Open && usage.is_idle && !usage.is_kept;
        match input {
            Input::Tick { may_propose: true } if is_unused => {
                out.push(Output::Send(Signal::Propose));
            }
            Input::Received(Signal::Propose) if is_unused => self.retire(out),
            Input::Retire if self.ours == Stage::Open => self.retire(out),
            Input::Received(Signal::Retire) if self.theirs == Stage::Open => {
                self.theirs = Stage::Retired;
                if self.ours == Stage::Open {
                    self.retire(out);
                }
                out.push(Output::Release);
            }
            Input::Received(Signal::Finish) if self.theirs == Stage::Retired => {
                self.theirs = Stage::Finished;
            }
            Input::Tick { .. } | Input::Received(_) | Input::Retire => {}
        }
        if self.ours == Stage::Retired && self.theirs != Stage::Open && usage.is_idle {
            self.ours = Stage::Finished;
            out.push(Output::Send(Signal::Finish));
        } else if self.is_complete() && usage.is_flushed {
            out.push(Output::Close);
        }
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.ours != Stage::Open
    }

    /// Whether both sides have finished, so that the end of the socket loses nothing.
    pub(crate) fn is_complete(&self) -> bool {
        (self.ours, self.theirs) == (Stage::Finished, Stage::Finished)
    }

    fn retire(&mut self, out: &mut Vec<Output>) {
        self.ours = Stage::Retired;
        out.push(Output::Send(Signal::Retire));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum Frame {
        Request,
        Reply,
        Signal(Signal),
    }

    #[derive(Debug, Default)]
    struct Side {
        exchange: Exchange,
        in_flight: VecDeque<Frame>,
        owed: usize,
        awaited: usize,
        is_kept: bool,
        is_released: bool,
        is_closed: bool,
    }

    impl Side {
        fn step(&mut self, input: Input) {
            let usage = Usage { is_idle: self.owed == 0, is_kept: self.is_kept, is_flushed: true };
            let mut out = Vec::new();
            self.exchange.step(input, usage, &mut out);
            for output in out {
                match output {
                    Output::Send(signal) => self.in_flight.push_back(Frame::Signal(signal)),
                    Output::Release => self.is_released = true,
                    Output::Close => self.is_closed = true,
                }
            }
        }

        fn act(&mut self, other: &mut Self, action: u8) {
            match action {
                _ if self.is_closed => {}
                0 => self.step(Input::Tick { may_propose: true }),
                1 if self.exchange.ours == Stage::Open => {
                    self.awaited += 1;
                    self.in_flight.push_back(Frame::Request);
                }
                2 if self.owed > 0 => {
                    assert_ne!(self.exchange.ours, Stage::Finished, "a reply is refused");
                    self.owed -= 1;
                    self.in_flight.push_back(Frame::Reply);
                }
                3.. => match other.in_flight.pop_front() {
                    Some(Frame::Request) => {
                        assert!(!self.is_released, "the next connection can overtake a request");
                        self.owed += 1;
                    }
                    Some(Frame::Reply) => self.awaited -= 1,
                    Some(Frame::Signal(signal)) => self.step(Input::Received(signal)),
                    None => {}
                },
                _ => {}
            }
        }
    }

    fn run(a: &mut Side, b: &mut Side, actions: Vec<(bool, u8)>) {
        let settle = [0, 2, 3, 3].into_iter().flat_map(|action| [(true, action), (false, action)]);
        for (is_a, action) in actions.into_iter().chain(settle.cycle().take(1_000)) {
            if is_a { a.act(b, action) } else { b.act(a, action) }
        }
    }

    fn actions() -> impl Strategy<Value = Vec<(bool, u8)>> {
        proptest::collection::vec((any::<bool>(), 0_u8..5), 0..40)
    }

    proptest! {
        #[test]
        fn every_request_is_answered_before_the_connection_closes(actions in actions()) {
            let (mut a, mut b) = (Side::default(), Side::default());
            run(&mut a, &mut b, actions);
            prop_assert!(a.is_closed && b.is_closed && a.is_released && b.is_released);
            prop_assert_eq!((a.awaited, b.awaited), (0, 0));
        }

        #[test]
        fn a_kept_connection_that_one_side_retires_answers_every_request(actions in actions()) {
            let [mut a, mut b] = [(); 2].map(|()| Side { is_kept: true, ..Side::default() });
            a.act(&mut b, 1);
            a.step(Input::Retire);
            run(&mut a, &mut b, actions);
            prop_assert!(a.is_closed && b.is_closed);
            prop_assert_eq!((a.awaited, b.awaited), (0, 0));
        }

        #[test]
        fn a_connection_that_one_side_keeps_is_never_retired(actions in actions()) {
            let (mut a, mut b) = (Side { is_kept: true, ..Side::default() }, Side::default());
            run(&mut a, &mut b, actions);
            prop_assert_eq!((a.exchange.ours, b.exchange.ours), (Stage::Open, Stage::Open));
        }
    }

    #[test]
    fn signals_out_of_order_are_ignored() {
        let mut side = Side { is_kept: true, ..Side::default() };
        side.step(Input::Received(Signal::Finish));
        assert!(side.in_flight.is_empty());
        side.step(Input::Received(Signal::Retire));
        side.step(Input::Received(Signal::Retire));
        assert_eq!(side.in_flight, [Signal::Retire, Signal::Finish].map(Frame::Signal));
        assert!(!side.is_closed);
    }
}
