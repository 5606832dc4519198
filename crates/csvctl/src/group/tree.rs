//! The dependencies in a group as a tree: below each resource stands what must be online before it.

use csv_api_client::model::{Dependency, Resource};
use std::collections::BTreeSet;

/// The roots are the resources that nothing depends on. A resource is expanded only where it first appears.
pub(super) fn text(resources: &[Resource]) -> String {
    let mut tree = Tree { resources, seen: BTreeSet::new(), text: String::new() };
    let is_needed = |name: &str| resources.iter().flat_map(|of| &of.needs).any(|need| need.names(name));
    for root in resources.iter().filter(|of| !is_needed(&of.name)) {
        tree.add(&Dependency::Resource(root.name.clone()), "", "");
    }
    tree.text
}

struct Tree<'a> {
    resources: &'a [Resource],
    seen: BTreeSet<&'a str>,
    text: String,
}

impl Tree<'_> {
    /// `first` stands before its own line, `rest` before those below it.
    fn add(&mut self, node: &Dependency, first: &str, rest: &str) {
        let (label, parts): (String, &[Dependency]) = match node {
            Dependency::All(parts) => ("all of".to_owned(), parts),
            Dependency::Any(parts) => ("one of".to_owned(), parts),
            Dependency::Resource(name) => match self.resources.iter().find(|of| of.name == *name) {
                None => (format!("{name}: not in this group"), &[]),
                Some(of) if self.seen.insert(&of.name) || of.needs.is_empty() => {
                    (format!("{name} ({}): {}", of.kind, of.state), &of.needs)
                }
                Some(of) => (format!("{name} ({}): {}, see above", of.kind, of.state), &[]),
            },
        };
        self.text += &format!("{first}{label}\n");
        for (index, part) in parts.iter().enumerate() {
            let (first, below) =
                if index + 1 == parts.len() { ("└─ ", "   ") } else { ("├─ ", "│  ") };
            self.add(part, &format!("{rest}{first}"), &format!("{rest}{below}"));
        }
    }
}
