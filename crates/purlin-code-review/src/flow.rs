//! Follows a value through local variables, constants and one level of the file's own functions.

use crate::facts::{Expr, Kind};

/// How many items before a variable are searched for its binding.
const BINDING_WITHIN: usize = 4_000;
const STEPS_MAX: usize = 8;
const SOURCES_MAX: usize = 300;
const CALLERS_MAX: usize = 16;

impl<'a> Expr<'a> {
    /// Returns the expression that this one stands for, as far as the file shows it.
    pub(crate) fn value(self) -> Self {
        let (mut value, mut may_enter) = (self, true);
        for _ in 0..STEPS_MAX {
            let next = match value.kind() {
                Kind::Name => value.origin().filter(|(_, is_whole)| *is_whole).map(|(it, _)| it),
                Kind::Block => value.last(),
                Kind::Call if std::mem::take(&mut may_enter) => {
                    match value.callees().collect::<Vec<_>>()[..] {
                        [only] => only.last(),
                        _ => None,
                    }
                }
                _ => None,
            };
            let Some(next) = next else { break };
            value = next;
        }
        value
    }

    /// Lists this expression and all that its value is computed from.
    pub(crate) fn sources(self) -> Vec<Self> {
        let (mut found, mut next) =
            (Vec::from_iter(self.all().take(SOURCES_MAX).map(|it| (it, true))), 0);
        while let Some(&(item, may_leave)) = found.get(next).filter(|_| found.len() < SOURCES_MAX) {
            next += 1;
            let (origins, may_leave) = match (item.kind(), may_leave) {
                (Kind::Name, _) if let Some((origin, _)) = item.origin() => {
                    (vec![origin], may_leave)
                }
                (Kind::Name, true) => (item.arguments_for(), false),
                (Kind::Call, true) => (item.callees().filter_map(Self::result).collect(), false),
                _ => continue,
            };
            for origin in origins {
                if !found.iter().any(|(known, _)| *known == origin) {
                    found.extend(origin.all().take(SOURCES_MAX).map(|it| (it, may_leave)));
                }
            }
        }
        found.into_iter().map(|(it, _)| it).collect()
    }

    /// Returns the collection whose elements this variable takes, in a comprehension or an iteration.
    pub(crate) fn collection(self) -> Option<Self> {
        let name = self.of(Kind::Name)?.name();
        if let Some((origin, _)) = self.origin() {
            return origin.parent()?.is(Kind::Bind, &["each"]).then_some(origin);
        }
        let takes_element = |closure: &Self| {
            let first = closure.child(0).and_then(|parameters| parameters.child(0));
            closure.kind() == Kind::Closure
                && first.map_or(name == "&1", |it| it.all().any(|it| it.is(Kind::Name, &[name])))
        };
        match self.ancestors().find(takes_element)?.parent()? {
            call if call.is_call_in(&["Enum.", "Stream.", "Task.async_stream"]) => call.child(0),
            call if call.is_call_in(&["lists."]) => call.last(),
            _ => None,
        }
    }

    /// The last statement of a function.
    pub(crate) fn result(self) -> Option<Self> {
        self.last().map(|body| body.of(Kind::Block).and_then(Self::last).unwrap_or(body))
    }

    /// The clauses of the file's own function that this call runs.
    pub(crate) fn callees(self) -> impl Iterator<Item = Self> {
        let named = self.own_name().and_then(|name| self.facts.definitions.get(name));
        let named = named.into_iter().flatten().take(CALLERS_MAX).map(move |at| self.other(*at));
        named.filter(move |it| it.kind() == Kind::Function && it.accepts(self.children().count()))
    }

    /// The name of the called function, unless it is evidently in another file.
    pub(crate) fn own_name(self) -> Option<&'a str> {
        match self.of(Kind::Call)?.name().split_once('.') {
            None => Some(self.name()),
            Some(("Self", name)) => Some(name),
            Some(("", name)) => self.child(0)?.is(Kind::Name, &["self"]).then_some(name),
            Some(_) => None,
        }
    }

    /// The calls of this function in its file.
    pub(crate) fn callers(self) -> impl Iterator<Item = Self> {
        let calls = self.facts.calls.get(self.name()).into_iter().flatten().take(CALLERS_MAX);
        calls
            .map(move |at| self.other(*at))
            .filter(move |call| self.accepts(call.children().count()))
    }

    /// This item and all below it, and the bodies of the file's functions that they call.
    pub(crate) fn with_callees(self) -> impl Iterator<Item = Self> {
        self.all().flat_map(|it| [it].into_iter().chain(it.callees().flat_map(Self::all)))
    }

    fn accepts(self, count: usize) -> bool {
        let parameters = || self.child(0).into_iter().flat_map(Self::children);
        (parameters().filter(|it| it.kind() != Kind::Bind).count()..=parameters().count())
            .contains(&count)
    }

    /// Returns what a name is bound to, and whether the name has all of that value.
    pub(crate) fn origin(self) -> Option<(Self, bool)> {
        let (name, scope) = (self.name(), self.scope());
        let names = |pattern: Self| pattern.all().any(|it| it.is(Kind::Name, &[name]));
        for earlier in (scope.at..self.at).rev().take(BINDING_WITHIN).map(|at| self.other(at)) {
            let Some(pattern) = earlier.child(0) else { continue };
            let is_visible =
                || earlier.enclosing(Kind::Block).is_none_or(|block| block.contains(self));
            match earlier.kind() {
                Kind::Bind if !earlier.contains(self) && names(pattern) && is_visible() => {
                    let is_default = earlier.parent()?.kind() == Kind::Parameters;
                    // A default applies only if some caller omits the argument, which other files may do.
                    let is_whole =
                        pattern.kind() == Kind::Name && (is_default || earlier.name() != "each");
                    return Some((earlier.child(1)?, is_whole));
                }
                Kind::Clause if earlier.contains(self) && names(pattern) => {
                    let subject = earlier.parent()?.of(Kind::Case)?.child(0)?;
                    return Some((
                        subject,
                        pattern.all().filter(|it| it.kind() != Kind::Parameters).count() == 1,
                    ));
                }
                Kind::Closure if earlier.contains(self) && names(pattern) => return None,
                _ => {}
            }
        }
        let constants = self.facts.definitions.get(name)?.iter().map(|at| self.other(*at));
        let constants: Vec<_> =
            constants.filter(|it| it.kind() == Kind::Constant).take(CALLERS_MAX).collect();
        Some((
            constants.iter().rfind(|it| it.at < self.at).or_else(|| constants.first())?.child(0)?,
            true,
        ))
    }

    /// The arguments that the file passes for this parameter.
    fn arguments_for(self) -> Vec<Self> {
        let function = self.scope();
        let mut parameters = function.child(0).into_iter().flat_map(Self::children);
        let index = parameters.position(|it| it.is(Kind::Name, &[self.name()]));
        index
            .into_iter()
            .flat_map(|index| function.callers().filter_map(move |call| call.child(index)))
            .collect()
    }
}
