//! The screen of `top`: what it contains ([`draw`]), what its keys do ([`Top::press`]), and the terminal ([`screen`]).
//!
//! A key that changes the cluster runs the same command that an operator would type, with the same questions, on the
//! normal screen. So this module sends no requests by itself.

use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use super::live::{LiveEvent, LiveMember, LiveView};

/// The number of events by which a key scrolls.
const PAGE: usize = 10;

pub(super) mod draw;
pub(super) mod screen;

/// What the operator has done on the screen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Top {
    /// The selected member. `None`: the first one.
    selected: Option<String>,
    /// The newest event on the screen. `None`: the newest of all, also when others follow.
    newest_shown: Option<LiveEvent>,
    /// Whether the operator has asked for older events.
    has_scrolled: bool,
    /// The command that runs if the operator confirms it.
    unconfirmed: Option<Vec<String>>,
}

/// What to do after a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Draw the screen.
    Draw,
    /// Run this command of `pgherdctl`.
    Run(Vec<String>),
    /// End.
    Quit,
}

impl Top {
    fn selected<'a>(&self, view: &'a LiveView) -> Option<(usize, &'a LiveMember)> {
        let is_selected = |(_, member): &(usize, &LiveMember)| Some(&member.name) == self.selected.as_ref();
        let members = || view.members.iter().enumerate();
        members().find(is_selected).or_else(|| members().next())
    }

    /// Handles a key.
    pub(super) fn press(&mut self, key: KeyEvent, view: &LiveView) -> Action {
        let is_control = key.modifiers.contains(KeyModifiers::CONTROL);
        if let Some(command) = self.unconfirmed.take() {
            return if key.code == KeyCode::Char('y') && !is_control { Action::Run(command) } else { Action::Draw };
        }
        match key.code {
            KeyCode::Char('c') if is_control => return Action::Quit,
            _ if is_control => return Action::Draw,
            KeyCode::Char('q') | KeyCode::Esc => return Action::Quit,
            KeyCode::Up | KeyCode::Char('k') => self.select(view, |index| index.saturating_sub(1)),
            KeyCode::Down | KeyCode::Char('j') => self.select(view, |index| index + 1),
            KeyCode::PageDown => self.scroll(view, |index| index + PAGE),
            KeyCode::PageUp => self.scroll(view, |index| index.saturating_sub(PAGE)),
            KeyCode::Home => (self.newest_shown, self.has_scrolled) = (None, false),
            KeyCode::Char('s') => {
                let candidate = self.replica(view).map(|name| format!("--candidate={name}"));
                return Action::Run(command("switchover", candidate, [Some(view.cluster.clone()), None]));
            }
            KeyCode::Char('r') => {
                let member = self.selected(view).map(|(_, member)| member.name.clone());
                return Action::Run(command("restart", None, [Some(view.cluster.clone()), member]));
            }
            KeyCode::Char('?') => {
                return Action::Run(command("explain", None, [Some(view.cluster.clone()), self.replica(view)]));
            }
            // `pause` and `resume` ask no question themselves.
            KeyCode::Char('p') => {
                self.unconfirmed = Some(command(pause_command(view), None, [Some(view.cluster.clone()), None]));
            }
            _ => {}
        }
        Action::Draw
    }

    fn select(&mut self, view: &LiveView, change: impl Fn(usize) -> usize) {
        let Some((index, _)) = self.selected(view) else { return };
        let member = view.members.get(change(index)).or(view.members.last());
        self.selected = member.map(|member| member.name.clone());
    }

    /// The events to show, the newest first.
    fn events<'a>(&self, view: &'a LiveView) -> &'a [LiveEvent] {
        let first = self.newest_shown.as_ref().and_then(|shown| view.events.iter().position(|event| event == shown));
        &view.events[first.unwrap_or(0)..]
    }

    /// The last event stays on the screen.
    fn scroll(&mut self, view: &LiveView, change: impl Fn(usize) -> usize) {
        let first = change(view.events.len() - self.events(view).len()).min(view.events.len().saturating_sub(1));
        self.has_scrolled = true;
        self.newest_shown = view.events.get(first).filter(|_| first > 0).cloned();
    }

    /// The selected member, unless it leads.
    fn replica(&self, view: &LiveView) -> Option<String> {
        self.selected(view).filter(|(_, member)| !member.role.is_leader()).map(|(_, member)| member.name.clone())
    }
}

/// A command with its arguments. Names come from the DCS, so none of them may be read as an option.
fn command(name: &str, option: Option<String>, names: [Option<String>; 2]) -> Vec<String> {
    let names: Vec<String> = names.into_iter().flatten().collect();
    let separator = names.iter().any(|name| name.starts_with('-')).then(|| "--".to_owned());
    [name.to_owned()].into_iter().chain(option).chain(separator).chain(names).collect()
}

/// The command that changes maintenance mode.
fn pause_command(view: &LiveView) -> &'static str {
    if view.paused { "resume" } else { "pause" }
}

#[cfg(test)]
mod tests;
