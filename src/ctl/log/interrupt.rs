//! The message when the operator interrupts a command with Ctrl-C.
//!
//! A member completes a request that it has accepted even if the command that sent it ends. So the message after Ctrl-C
//! says what was requested, what is done, and which members have not been asked.

use super::{CommandEvent, CommandLog};
use crate::CtlError;
use crate::plan::targets::listed;
use pgherd_answers::exit::Exit;

/// The error to report if the command is interrupted now.
pub(crate) fn error(log: &CommandLog) -> CtlError {
    let (mut cluster, mut running, mut done) = (None, None, Vec::<String>::new());
    let (mut rest, mut repeat, mut follow) = (String::new(), "", String::new());
    let mut list = "list";
    for event in log.events() {
        match event {
            CommandEvent::Begins(name) => cluster = Some(name),
            CommandEvent::Repeatable => repeat = "; repeat the command to complete it",
            CommandEvent::Recorded(operation, _) => {
                follow = format!(", and `op attach {}` follows it", operation.id);
                if operation.command.starts_with("link ") {
                    list = "link list";
                }
            }
            CommandEvent::Requested(what) => running = Some(what),
            // A failure has been reported already.
            CommandEvent::Ended { is_success } => done.extend(running.take().filter(|_| is_success)),
            CommandEvent::Completed(what) => {
                // It replaces the entry for its start.
                done.retain(|done| !done.ends_with(&what));
                done.push(what);
            }
            CommandEvent::Remaining(members) if members.is_empty() => rest.clear(),
            CommandEvent::Remaining(members) => rest = format!("; not asked yet: {}", listed(&members)),
            // It ends with the command.
            CommandEvent::Runs(_) => follow.clear(),
            CommandEvent::Leader(_)
            | CommandEvent::Delegated(_)
            | CommandEvent::Affects(_)
            | CommandEvent::WritePause(_)
            | CommandEvent::Tells(_) => {}
        }
    }
    let Some(cluster) = cluster else { return CtlError::interrupted() };
    let done = if done.is_empty() { String::new() } else { format!("; done: {}", done.join(", ")) };
    match running {
        Some(running) => {
            let text = format!("interrupted: {running} has been requested, and goes on without this command");
            let next = format!("`list {cluster}` shows how it goes on{follow}{repeat}");
            CtlError::after_interrupt(format!("{text}{done}{rest}")).with_exit(Exit::Unknown).next(next)
        }
        None if done.is_empty() => CtlError::interrupted().for_pgherdctl("interrupted: nothing was changed"),
        None => {
            let error = CtlError::after_interrupt(format!("interrupted{done}{rest}")).with_exit(Exit::Partly);
            error.next(format!("`{list} {cluster}` shows how it is now{repeat}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::CommandEvent::{Begins, Completed, Ended, Remaining, Requested};
    use super::*;

    #[test]
    fn an_interrupt_lists_running_done_and_remaining_work() {
        let log = CommandLog::default();
        let after = |events: Vec<CommandEvent>| {
            events.into_iter().for_each(|event| log.add(event));
            let error = error(&log);
            (error.pgherdctl_message.clone().unwrap_or_else(|| error.to_string()), error.exit())
        };
        assert_eq!(after(vec![]).0, "interrupted");
        assert_eq!(after(vec![Begins("demo".into())]), ("interrupted: nothing was changed".to_owned(), Exit::Failed));
        let (text, end) = after(vec![Remaining(vec!["pg2".into(), "pg3".into()]), Requested("restart of pg1".into())]);
        assert_eq!(end, Exit::Unknown);
        assert!(
            text.contains("restart of pg1 has been requested") && text.contains("not asked yet: pg2, pg3"),
            "{text}"
        );
        let (text, end) = after(vec![Ended { is_success: true }]);
        assert_eq!((text.as_str(), end), ("interrupted; done: restart of pg1; not asked yet: pg2, pg3", Exit::Partly));
        after(vec![Requested("start of the copy of pg2".into()), Ended { is_success: true }]);
        let (text, end) = after(vec![Requested("copy of pg2, pg3".into()), Completed("copy of pg2".into())]);
        assert_eq!(end, Exit::Unknown);
        assert!(text.contains("copy of pg2, pg3 has been requested"), "{text}");
        assert!(text.contains("; done: restart of pg1, copy of pg2; not asked yet"), "{text}");
    }
}
