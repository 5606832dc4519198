//! What both types of VM know about templates.

use csv_resource_api::api::{Failure, Form, Property};
use csv_resource_api::settings::{Properties, flag, optional};
use csv_types::groups::TEMPLATE;

pub(crate) fn property() -> Property {
    optional(
        TEMPLATE,
        Form::Bool,
        Some("false"),
        "set by `csvctl vm template`: it cannot start, and its disks cannot be written",
    )
}

/// The API refuses first. This stops every other path to a start.
pub(crate) fn check_startable(properties: &Properties) -> Result<(), Failure> {
    if flag(properties, TEMPLATE, false) {
        return Err(Failure::Config(
            "a template cannot start; create VMs from it with `csvctl vm deploy`".into(),
        ));
    }
    Ok(())
}
