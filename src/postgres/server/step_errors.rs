//! Keeps the last error of each step. The errors are in the member's key, so they are few, short and stable.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::PgError;
use crate::processes::essence::essence;
use pgherd_cluster::InstanceState;
use pgherd_cluster::symptoms::{FailingStep, StepError};

/// The largest number of objects with an error, for each step.
const MAX_OBJECTS: usize = 4;

/// Each cycle tries to create the missing slots. A slot is no longer wanted if there was no attempt for this long and
/// for this many probes of cycles.
const SLOT_LAPSE: (Duration, u32) = (Duration::from_secs(15), 4);

/// The errors of all steps.
#[derive(Default)]
pub(super) struct StepErrors {
    by_step: BTreeMap<FailingStep, Vec<StepError>>,
    /// When the creation of a slot has last failed, and the number of probes of cycles since.
    slot_attempt: Option<(Instant, u32)>,
}

impl StepErrors {
    pub(super) fn all(&self) -> Vec<StepError> {
        self.by_step.values().flatten().cloned().collect()
    }

    pub(super) fn has(&self, step: FailingStep) -> bool {
        self.by_step.get(&step).is_some_and(|errors| !errors.is_empty())
    }

    /// Sets or ends the error of a step without objects. Returns whether that is a change.
    pub(super) fn set(&mut self, step: FailingStep, output: Option<&str>) -> bool {
        self.replace(step, output.map(|output| (None, output)).into_iter())
    }

    /// Sets the errors of all objects of a step. Returns whether that is a change.
    pub(super) fn set_objects(&mut self, step: FailingStep, errors: &[(String, String)]) -> bool {
        if step == FailingStep::Slot {
            self.slot_attempt = (!errors.is_empty()).then(|| (Instant::now(), 0));
        }
        self.replace(step, errors.iter().map(|(object, output)| (Some(object.clone()), output.as_str())))
    }

    /// Records the result of a job that fills the data directory. New data end the errors of all such jobs.
    pub(super) fn note_job<T>(&mut self, step: FailingStep, result: &Result<T, PgError>) {
        match result {
            Ok(_) => self.end(&[FailingStep::Bootstrap, FailingStep::Copy, FailingStep::Rewind]),
            Err(PgError::Cancelled) => {}
            Err(error) => _ = self.set(step, Some(&error.to_string())),
        }
    }

    /// Ends the errors of the steps that a server in this state does not need.
    pub(super) fn end_needless(&mut self, found: &InstanceState, is_cycle: bool) {
        if let Some(monitor) = found.monitor.as_ref().filter(|_| found.unfinished.is_none()) {
            self.end(&[FailingStep::Bootstrap, FailingStep::Copy]);
            if !monitor.in_recovery || monitor.is_streaming() {
                self.end(&[FailingStep::Rewind]);
            }
            if monitor.in_recovery {
                self.end(&[FailingStep::Subscription, FailingStep::Superuser]);
            }
        }
        if !found.is_postmaster_alive {
            self.end(&[FailingStep::Archive, FailingStep::Subscription, FailingStep::Slot]);
        }
        if let Some((at, probes)) = &mut self.slot_attempt {
            *probes += u32::from(is_cycle);
            if at.elapsed() >= SLOT_LAPSE.0 && *probes >= SLOT_LAPSE.1 {
                self.set_objects(FailingStep::Slot, &[]);
            }
        }
    }

    fn end(&mut self, steps: &[FailingStep]) {
        self.by_step.retain(|step, _| !steps.contains(step));
    }

    fn replace<'a>(&mut self, step: FailingStep, errors: impl Iterator<Item = (Option<String>, &'a str)>) -> bool {
        let known = self.by_step.entry(step).or_default();
        let errors = Vec::from_iter(errors.take(MAX_OBJECTS).map(|(object, output)| {
            let message = essence(output);
            let same = known.iter().find(|old| old.object == object && is_repetition(&old.message, &message));
            same.cloned().unwrap_or(StepError { step, object, message })
        }));
        std::mem::replace(known, errors) != *known
    }
}

/// Whether two messages differ only in numbers, such as times, process IDs and WAL positions.
pub(super) fn is_repetition(old: &str, new: &str) -> bool {
    let is_text = |c: &char| !matches!(c, '0'..='9' | 'A'..='F');
    old.chars().filter(is_text).eq(new.chars().filter(is_text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_cluster::Monitor;

    #[test]
    fn an_error_stays_unchanged_until_its_step_is_needless() {
        let mut errors = StepErrors::default();
        assert!(errors.set(FailingStep::Copy, Some("slot 99 at 0/1A")));
        assert!(!errors.set(FailingStep::Copy, Some("slot 100 at 0/2F")));
        errors.note_job::<()>(FailingStep::Copy, &Err(PgError::Cancelled));
        errors.end_needless(&InstanceState::default(), true);
        assert_eq!(errors.all()[0].message, "slot 99 at 0/1A");
        errors.end_needless(&InstanceState { monitor: Some(Monitor::default()), ..InstanceState::default() }, true);
        assert_eq!(errors.all(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn the_error_of_a_slot_ends_when_cycles_no_longer_try() {
        let mut errors = StepErrors::default();
        errors.set_objects(FailingStep::Slot, &[("a".to_owned(), "full".to_owned())]);
        tokio::time::advance(SLOT_LAPSE.0).await;
        for _ in 0..SLOT_LAPSE.1 {
            assert!(errors.has(FailingStep::Slot));
            errors.end_needless(&InstanceState { is_postmaster_alive: true, ..InstanceState::default() }, true);
        }
        assert!(!errors.has(FailingStep::Slot));
    }
}
