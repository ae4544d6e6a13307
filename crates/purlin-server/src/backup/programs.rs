//! Copies the definitions of supervised programs.

use purlin::{
    Node,
    programs::{ExecRestart, programs::StoredSpec},
};
use purlin_route::Problem;

use super::{
    export::{Snapshot, partial_node},
    format::Record,
};

impl Snapshot {
    pub(super) fn add_programs(&mut self, node: &Node) -> Result<(), Problem> {
        for program in node.programs().list("", None, usize::MAX) {
            let name = program.child.id.to_string();
            let Some(spec) = program.spec else {
                let reason = format!("cannot read program {name}, which a newer release stored");
                return Err(partial_node(node, &reason));
            };
            if spec.restart == ExecRestart::Never {
                self.summary.omitted_programs.push(name);
            } else {
                let spec = Box::new(StoredSpec::V1(spec));
                let constraints = Box::new(program.child.options.wish.clone());
                self.push(Record::Program { name, spec, constraints });
            }
        }
        Ok(())
    }
}
