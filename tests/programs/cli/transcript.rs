//! Reads the recorded runs of patronictl.

use std::path::Path;

/// One recorded run.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecordedRun {
    /// The name of its transcript, without `.txt`.
    pub(crate) file: String,
    /// The line number of the command.
    pub(crate) line: usize,
    /// The number of the preceding `# state:` line, from 0.
    pub(crate) section: usize,
    /// The command line.
    pub(crate) command: String,
    /// Its environment variables.
    pub(crate) environment: Vec<(String, String)>,
    /// Its standard input.
    pub(crate) stdin: Option<String>,
    /// Standard output.
    pub(crate) stdout: String,
    /// Standard error.
    pub(crate) stderr: String,
    /// The exit code. `None`: the run was killed.
    pub(crate) exit: Option<u8>,
    /// Whether it ran on a terminal. `stdout` then contains everything that the terminal showed, with the echo of the
    /// input.
    pub(crate) on_terminal: bool,
    /// The input on the terminal.
    pub(crate) keys: Vec<String>,
    /// Whether it received a signal.
    pub(crate) was_interrupted: bool,
}

impl RecordedRun {
    /// The arguments without quotes. `None`: the line is more than a single call of patronictl.
    pub(crate) fn arguments(&self) -> Option<Vec<String>> {
        let arguments = split(&self.command)?;
        (arguments.first().map(String::as_str) == Some("patronictl")).then_some(arguments)
    }

    pub(crate) fn subcommand(&self) -> Option<String> {
        let arguments = self.arguments()?;
        let mut arguments = arguments.into_iter().skip(1);
        while let Some(word) = arguments.next() {
            match word.as_str() {
                "-c" | "-d" | "--dcs" => {
                    arguments.next();
                }
                option if option.starts_with('-') => {}
                _ => return Some(word),
            }
        }
        None
    }

    /// The output on the terminal without the echo of the input.
    pub(crate) fn terminal_output(&self) -> String {
        let mut text = self.stdout.clone();
        let mut from = 0;
        for key in &self.keys {
            let Some(prompt) = text[from..].find(&format!(": {key}")) else { continue };
            from += prompt + 2;
            text.replace_range(from..from + key.len(), "");
        }
        text
    }
}

/// Splits a command line as a shell does. `None`: it contains an operator.
fn split(command: &str) -> Option<Vec<String>> {
    let mut arguments = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    for c in command.chars() {
        match (quote, c) {
            (Some(q), c) if c == q => quote = None,
            (Some(_), c) => word.get_or_insert_default().push(c),
            (None, '\'' | '"') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, ' ') => arguments.extend(word.take()),
            (None, '|' | ';' | '>' | '<' | '$' | '&') => return None,
            (None, c) => word.get_or_insert_default().push(c),
        }
    }
    arguments.extend(word);
    Some(arguments)
}

/// All runs of a file.
pub(crate) fn read(path: &Path) -> Vec<RecordedRun> {
    let text = std::fs::read_to_string(path).unwrap();
    let file = path.file_stem().unwrap().to_string_lossy().into_owned();
    let mut runs: Vec<RecordedRun> = Vec::new();
    let mut states = 0;
    let mut environment = Vec::new();
    let mut into = "";
    for (number, line) in text.lines().enumerate() {
        if let Some(command) = line.strip_prefix("$ ") {
            let environment = std::mem::take(&mut environment);
            let section = usize::saturating_sub(states, 1);
            let command = command.trim_end().to_owned();
            runs.push(RecordedRun {
                file: file.clone(),
                line: number + 1,
                section,
                command,
                environment,
                ..RecordedRun::default()
            });
            into = "";
        } else if line.starts_with("# state:") {
            states += 1;
            into = "";
        } else if let Some(pair) = line.strip_prefix("# env: ") {
            let (name, value) = pair.split_once('=').unwrap();
            environment.push((name.to_owned(), value.to_owned()));
            into = "";
        } else if let Some(run) = runs.last_mut() {
            into = read_line(run, line, into);
        }
    }
    runs
}

fn read_line<'a>(run: &mut RecordedRun, line: &'a str, into: &'a str) -> &'a str {
    match line {
        "[stdout]" | "[stderr]" => return line,
        "[pty]" => {
            run.on_terminal = true;
            return "[stdout]";
        }
        "[no newline at end]" => {
            let output = if into == "[stderr]" { &mut run.stderr } else { &mut run.stdout };
            output.pop();
            return into;
        }
        _ if line.starts_with("[note] SIGINT") => run.was_interrupted = true,
        _ if line.starts_with("[keys] ") => run.keys = serde_json::from_str(&line[7..]).unwrap(),
        _ if line.starts_with("[stdin] ") => run.stdin = Some(serde_json::from_str(&line[8..]).unwrap()),
        _ if line.starts_with("[exit] ") => run.exit = line[7..].parse().ok(),
        _ if into == "[stdout]" => {
            run.stdout.push_str(&format!("{line}\n"));
            return into;
        }
        _ if into == "[stderr]" => {
            run.stderr.push_str(&format!("{line}\n"));
            return into;
        }
        _ => {}
    }
    ""
}
