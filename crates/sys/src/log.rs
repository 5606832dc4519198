//! The log of a daemon, and the ID of the request or task that a thread works for.
//!
//! A message that hands work to another process carries [`current`], and the receiver opens a [`span`] with it.

use std::cell::Cell;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use uuid::Uuid;

thread_local! {
    static CURRENT: Cell<Option<Uuid>> = const { Cell::new(None) };
}

/// Logs to the standard error. The environment variable `variable` replaces the filter `default`.
pub fn init(variable: &str, default: &str) {
    let chosen = std::env::var(variable).ok().and_then(|text| text.parse::<Targets>().ok());
    // The standard error may be a broken pipe, as that of a csvd that has exited.
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).log_internal_errors(false);
    let filter = chosen.or_else(|| default.parse().ok()).unwrap_or_default();
    tracing_subscriber::registry()
        .with(lines)
        .with(filter.with_target(module_path!(), tracing::Level::ERROR))
        .init();
}

/// Puts the ID into every line that is logged inside it, at any level.
#[must_use]
pub fn span(id: Option<Uuid>) -> tracing::Span {
    id.map_or_else(tracing::Span::none, |id| tracing::error_span!("for", %id))
}

/// Runs `work` for the request or task with this ID.
pub fn working_for<T>(id: Option<Uuid>, work: impl FnOnce() -> T) -> T {
    let before = CURRENT.replace(id);
    let done = span(id).in_scope(work);
    CURRENT.set(before);
    done
}

#[must_use]
pub fn current() -> Option<Uuid> {
    CURRENT.get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_id_is_current_until_its_work_ends() {
        let [request, task] = [1, 2].map(|id| Some(Uuid::from_u128(id)));
        let seen = working_for(request, || [current(), working_for(task, current), current()]);
        assert_eq!((seen, current()), ([request, task, request], None));
    }
}
