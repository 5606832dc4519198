//! A condition that is logged when it begins or changes, and not at every health check.

use crate::api::{Context, EventLevel};

#[derive(Debug)]
pub(super) struct Warning {
    context: Context,
    text: Option<String>,
}

impl Warning {
    pub(super) fn new(context: &Context) -> Warning {
        Warning { context: context.clone(), text: None }
    }

    pub(super) fn set(&mut self, text: Option<String>) {
        if let Some(new) = text.as_ref().filter(|_| text != self.text) {
            self.context.event(EventLevel::Warning, new);
        }
        self.text = text;
    }

    pub(super) fn text(&self) -> Option<&str> {
        self.text.as_deref()
    }
}
