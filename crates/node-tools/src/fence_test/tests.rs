//! The test against a model of an array with two paths per node, and with defects.

use super::*;
use std::cell::RefCell;
use std::collections::BTreeSet;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Defect {
    None,
    SecondPathOfN3IgnoresFences,
    RejectedWritesLand,
    FenceFails,
    FenceRequestIsLost,
    WriteOfN2Hangs,
    SecondPathIsDown,
    N2DoesNotSeeIt,
}

struct Array {
    defect: Defect,
    registered: BTreeSet<Option<NodeId>>,
    block: Vec<u8>,
}

impl Array {
    fn perform(&mut self, node: Option<NodeId>, step: Step) -> Result<Reply> {
        match step.action {
            Action::Find if self.defect == Defect::N2DoesNotSeeIt && node == Some(NodeId(2)) => {
                bail!("it does not see the LUN")
            }
            Action::Find => return Ok(Reply::Device("mpatha".into())),
            Action::Begin | Action::Register => _ = self.registered.insert(node),
            Action::Fence if self.defect == Defect::FenceFails => {
                return Ok(Reply::NotFenced("the key remains".into()));
            }
            Action::Fence if self.defect == Defect::FenceRequestIsLost => bail!("no reply"),
            Action::Write(_) if self.defect == Defect::WriteOfN2Hangs && node == Some(NodeId(2)) => {
                bail!("no reply")
            }
            Action::Fence => self.registered = [node].into(),
            Action::Write(fill) => {
                return Ok(Reply::Writes(
                    ["sda", "sdb"].map(|path| (path.into(), self.write(node, path, fill))).into(),
                ));
            }
            Action::Read => return Ok(Reply::Block(self.block.clone())),
            Action::End(block) => (self.block, self.registered) = (block, BTreeSet::new()),
        }
        Ok(Reply::Done)
    }

    fn write(&mut self, node: Option<NodeId>, path: &str, fill: u8) -> Write {
        if path == "sdb" && self.defect == Defect::SecondPathIsDown {
            return Write::Failed("EIO".into());
        }
        let leaks =
            (self.defect, node, path) == (Defect::SecondPathOfN3IgnoresFences, Some(NodeId(3)), "sdb");
        let is_accepted = leaks || self.registered.contains(&node);
        if is_accepted || self.defect == Defect::RejectedWritesLand {
            self.block = vec![fill; BLOCK_BYTES];
        }
        if is_accepted { Write::Accepted } else { Write::Rejected }
    }
}

fn findings(defect: Defect, form: Form) -> Vec<Finding> {
    let array = RefCell::new(Array { defect, registered: BTreeSet::new(), block: vec![1; BLOCK_BYTES] });
    let perform = |node, step| array.borrow_mut().perform(node, step);
    let found = FenceTest::new(&perform, "n1", Path::new("mpatha"))
        .run(&[(NodeId(2), "n2"), (NodeId(3), "n3")], form);
    let array = array.borrow();
    assert!(array.registered.is_empty() && array.block == [1; BLOCK_BYTES], "{defect:?} leaves traces");
    found.unwrap()
}

#[test]
fn every_node_fences_and_is_fenced() {
    let found = findings(Defect::None, Form::Full);
    let names: Vec<&str> = found.iter().map(|finding| finding.name.as_str()).collect();
    assert_eq!(names, ["n1 fences n2", "n2 fences n1", "n1 fences n3", "n3 fences n1"]);
    assert!(found.iter().all(|finding| finding.outcome == Outcome::Passed), "{found:?}");
    assert_eq!(findings(Defect::None, Form::Short), found[..1]);
}

#[test]
fn each_defect_is_named() {
    for (defect, outcome, text) in [
        (Defect::SecondPathOfN3IgnoresFences, Outcome::Failed, "the fenced n3 through sdb"),
        (Defect::RejectedWritesLand, Outcome::Failed, "changed the LUN"),
        (Defect::FenceFails, Outcome::Failed, "n2 could not be fenced"),
        (Defect::FenceRequestIsLost, Outcome::Incomplete, "no reply"),
        (Defect::WriteOfN2Hangs, Outcome::Unsettled, "a write of n2 has not ended"),
        (Defect::SecondPathIsDown, Outcome::Incomplete, "on 1 of 2 paths"),
        (Defect::N2DoesNotSeeIt, Outcome::Incomplete, "n2: it does not see the LUN"),
    ] {
        let found = findings(defect, Form::Full);
        assert!(
            found.iter().any(|finding| finding.outcome == outcome && finding.text.contains(text)),
            "{found:?}"
        );
    }
}

#[test]
fn the_short_form_uses_the_first_node_that_sees_the_lun() {
    let outcomes: Vec<Outcome> =
        findings(Defect::N2DoesNotSeeIt, Form::Short).iter().map(|finding| finding.outcome).collect();
    assert_eq!(outcomes, [Outcome::Incomplete, Outcome::Passed]);
}
