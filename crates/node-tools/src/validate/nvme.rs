//! Checks the timeouts of NVMe over Fabrics controllers. Both of the kernel's defaults are unsuitable.

use super::report::{Verdict, warning};
use crate::facts::NvmeController;

/// What is wrong with each controller, by its name. I/O may stall for `stall_max_s`.
pub(super) fn problems(controllers: &[NvmeController], stall_max_s: i64) -> Vec<(String, Verdict)> {
    let advice = |file: &str, value: i8, option: &str| {
        format!(
            "write {value} to /sys/class/nvme/CONTROLLER/{file}, and add `--{option}={value}` to the `nvme connect` \
             commands or the lines of /etc/nvme/discovery.conf that are used at boot"
        )
    };
    let mut found = Vec::new();
    for controller in controllers {
        if let Some(loss_s) = controller.ctrl_loss_tmo_s {
            let text =
                format!("ctrl_loss_tmo is {loss_s} s: a path that is down for longer is never reconnected");
            found
                .push((controller.name.clone(), warning(text, advice("ctrl_loss_tmo", -1, "ctrl-loss-tmo"))));
        }
        let stall_s = controller.fast_io_fail_tmo_s.into_iter().chain(controller.ctrl_loss_tmo_s).min();
        if stall_s.is_none_or(|stall_s| i64::from(stall_s) > stall_max_s) {
            let value = controller.fast_io_fail_tmo_s.map_or("off".to_owned(), |value| format!("{value} s"));
            let stall = stall_s.map_or("until one returns".to_owned(), |stall_s| format!("for {stall_s} s"));
            let text = format!(
                "fast_io_fail_tmo is {value}: if all paths fail, I/O hangs {stall} instead of being redirected"
            );
            found.push((
                controller.name.clone(),
                warning(text, advice("fast_io_fail_tmo", 5, "fast_io_fail_tmo")),
            ));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_timeouts_are_judged() {
        let cases: [(_, _, &[&str]); 5] = [
            (None, Some(5), &[]),
            (Some(600), None, &["ctrl_loss_tmo is 600 s", "is off: if all paths fail, I/O hangs for 600 s"]),
            (None, None, &["hangs until one returns"]),
            (None, Some(120), &["fast_io_fail_tmo is 120 s"]),
            (Some(10), None, &["ctrl_loss_tmo is 10 s"]),
        ];
        for (ctrl_loss_tmo_s, fast_io_fail_tmo_s, expected) in cases {
            let found =
                problems(&[NvmeController { name: "nvme1".into(), ctrl_loss_tmo_s, fast_io_fail_tmo_s }], 30);
            assert_eq!(found.len(), expected.len(), "{found:?}");
            assert!(
                found.iter().zip(expected).all(|((_, verdict), part)| verdict.text.contains(part)),
                "{found:?}"
            );
        }
    }
}
