//! csvfs never goes on without one of its threads: a panic ends the process, with an event, and csvd starts another. Only calls
//! to the coordinator are answered with EIO instead (`csv_coordinator::panics` tells why).

use crate::events::Events;
use std::panic::PanicHookInfo;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

/// How long the end waits for its event to be written: the thread that panicked may hold a lock that this needs.
const REPORT_WAIT: Duration = Duration::from_secs(1);

/// Ends the process at every panic from now on.
pub(crate) fn end_process(events: Arc<Events>) {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        print(info);
        let contained = csv_coordinator::panics::is_contained();
        report(&events, message(info, contained));
        if !contained {
            std::process::abort();
        }
    }));
}

fn message(info: &PanicHookInfo<'_>, contained: bool) -> String {
    let payload = info.payload();
    let text = payload.downcast_ref::<String>().map(String::as_str);
    let what = text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no message");
    let place = info.location().map(ToString::to_string).unwrap_or_default();
    let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
    let then = match contained {
        true => "the affected call fails with EIO",
        false => "csvfs exits, and csvd restarts it",
    };
    format!("internal error, please report it: \"{what}\" at {place}, thread {thread}; {then}")
}

fn report(events: &Arc<Events>, message: String) {
    let events = events.clone();
    let (done, written) = channel();
    let writer = std::thread::Builder::new().name("panic-event".into()).spawn(move || {
        events.report("panic", message);
        events.flush(REPORT_WAIT);
        let _ = done.send(());
    });
    if writer.is_ok() {
        let _ = written.recv_timeout(REPORT_WAIT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_types::NodeId;
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    const DIR: &str = "CSVFS_TEST_PANIC_DIR";

    /// What the test below runs in a process of its own.
    #[test]
    #[ignore = "ends its process"]
    fn ends_its_process() {
        let dir = std::env::var_os(DIR).unwrap();
        end_process(Arc::new(Events::new(NodeId(1), "v", dir.as_ref())));
        let _ =
            std::thread::Builder::new().name("some-link".into()).spawn(|| panic!("wanted")).unwrap().join();
    }

    #[test]
    fn a_panic_of_any_thread_ends_the_process_and_leaves_an_event() {
        let dir = tempfile::tempdir().unwrap();
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--ignored", "--exact", "panics::tests::ends_its_process"]).env(DIR, dir.path());
        let output = child.output().unwrap();
        assert_eq!(output.status.signal(), Some(6), "{output:?}");
        let events = std::fs::read_to_string(dir.path().join("v.events.jsonl")).unwrap();
        assert!(events.contains("wanted") && events.contains("some-link"), "{events}");
    }
}
