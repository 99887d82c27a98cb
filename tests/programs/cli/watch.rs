//! Commands that repeat their output (`-w`, `-W`).

use std::time::Duration;

use crate::cli::in_process::{CliOutput, InProcessCli};

async fn watched(cli: &InProcessCli, command: &str, seconds: f64) -> CliOutput {
    let words: Vec<String> = command.split(' ').map(str::to_owned).collect();
    cli.run_for(Duration::from_secs_f64(seconds), &words).await
}

fn rounds(output: &CliOutput) -> usize {
    output.stdout.lines().filter(|line| line.starts_with("Cluster\t") || line.starts_with("cluster\t")).count()
}

#[tokio::test(start_paused = true)]
async fn output_is_repeated_at_the_given_interval() {
    let cli = InProcessCli::new();
    cli.import("healthy");
    for (options, seconds, expected) in [("-W", 5.0, 3), ("-w 1", 3.5, 4), ("-W -w 0.5", 1.9, 4), ("-w 0", 5.0, 1)] {
        for program in ["pgherdctl", "patronictl"] {
            let command = format!("{program} -c ctl.yml list -f tsv {options}");
            assert_eq!(rounds(&watched(&cli, &command, seconds).await), expected, "{command}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_of_the_first_output_ends_the_command() {
    let mut cli = InProcessCli::new();
    cli.reach = pgherd::dcs::memory::Connectivity::Refused;
    let output = watched(&cli, "pgherdctl -c ctl.yml list -W", 60.0).await;
    assert_eq!(output.exit, 7, "{}", output.stderr);
}
