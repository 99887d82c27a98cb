//! `edit-config` with an editor on a terminal.

use std::path::PathBuf;

use serde_json::{Value, json};

use crate::cli_changes::terminal::TerminalFixture;
use crate::support::screen::Terminal;

/// Copies the text that it gets to the file `opened`. If there is a file `wait`, waits for Ctrl-C. Then saves the text
/// of the file `next`.
const EDITOR: &str = r#"
cp "$1" ~/opened
trap "hit=1" INT
if [ -e ~/wait ]; then echo editing; until [ "$hit" ]; do sleep 0.1; done; sleep 1; fi
cp ~/next "$1"
"#;

/// A cluster with `ttl: 30`, and the editor.
struct EditorFixture(TerminalFixture);

impl EditorFixture {
    async fn new() -> Self {
        let fixture = Self(TerminalFixture::new().await);
        std::fs::write(fixture.file("editor"), EDITOR).unwrap();
        fixture
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.home.path().join(name)
    }

    /// Sets the text that the editor saves.
    fn will_save(&self, text: &str) {
        std::fs::write(self.file("next"), text).unwrap();
    }

    /// The text that the editor got.
    fn opened(&self) -> String {
        std::fs::read_to_string(self.file("opened")).unwrap()
    }

    fn start(&self, options: &str) -> Terminal {
        let line = format!("trap : INT; TMPDIR=~ EDITOR='sh ~/editor' @ctl edit-config tiny {options}");
        let line = line.replace('~', &self.0.home.path().to_string_lossy());
        self.0.start(&format!("{line}; echo ended with $?"))
    }

    async fn stored(&self) -> Value {
        let mut client = etcd_client::Client::connect([self.0.store.address()], None).await.unwrap();
        let response = client.get("/service/tiny/config", None).await.unwrap();
        serde_json::from_slice(response.kvs()[0].value()).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_text_can_be_edited_again() {
    let fixture = EditorFixture::new().await;
    fixture.will_save("ttl: 31\nloop_wait: [\n");
    let mut terminal = fixture.start("");
    terminal.wait_for("error: the edited text is not valid YAML");
    terminal.wait_for("Edit the text again? [e/N]:");
    assert_eq!(fixture.opened(), "ttl: 30\n");

    fixture.will_save("#! an error\nttl: 31\n");
    terminal.press("e\n");
    let screen = terminal.wait_for("Apply these changes? [y/N/e]:");
    assert!(screen.contains("+ttl: 31") && !screen.contains("#!"), "{screen}");
    let opened = fixture.opened();
    let (comment, text) = opened.split_at(opened.find("ttl").unwrap());
    assert_eq!(text, "ttl: 31\nloop_wait: [\n");
    assert!(comment.starts_with("#! line ") && comment.lines().all(|line| line.starts_with("#! ")), "{comment}");

    fixture.will_save("ttl: 32\n");
    terminal.press("e\n");
    terminal.wait_for("+ttl: 32");
    terminal.wait_for_count("Apply these changes? [y/N/e]:", 2);
    assert_eq!(fixture.opened(), "ttl: 31\n");
    terminal.press("y\n");
    terminal.wait_for("ended with 0");
    assert_eq!(fixture.stored().await, json!({"ttl": 32}));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_given_change_can_be_edited_and_an_invalid_text_is_kept() {
    let fixture = EditorFixture::new().await;
    fixture.will_save("- ttl\n");
    let mut terminal = fixture.start("-s ttl=31");
    terminal.wait_for("Apply these changes? [y/N/e]:");
    terminal.press("e\n");
    terminal.wait_for("error: the new configuration is not a YAML mapping");
    assert_eq!(fixture.opened(), "ttl: 31\n");
    terminal.wait_for("Edit the text again? [e/N]:");
    terminal.press("\n");
    terminal.wait_for("your text is kept in ");
    terminal.wait_for("ended with 1");
    assert_eq!(fixture.stored().await, json!({"ttl": 30}));
}

/// Ctrl-C is a key of many editors, for example of `vi`.
#[tokio::test(flavor = "multi_thread")]
async fn ctrl_c_in_the_editor_does_not_end_the_command() {
    let fixture = EditorFixture::new().await;
    std::fs::write(fixture.file("wait"), "").unwrap();
    fixture.will_save("ttl: 31\n");
    let mut terminal = fixture.start("");
    terminal.wait_for("editing");
    terminal.press("\u{3}");
    terminal.wait_for("Apply these changes? [y/N/e]:");
    terminal.press("\n");
    terminal.wait_for("Nothing was changed.");
    terminal.wait_for("ended with 1");
}

/// The DCS fails while the user decides.
#[tokio::test(flavor = "multi_thread")]
async fn a_text_is_kept_if_the_dcs_does_not_confirm_it() {
    let fixture = EditorFixture::new().await;
    fixture.will_save("ttl: 31\n");
    let mut terminal = fixture.start("--timeout 1");
    terminal.wait_for("Apply these changes? [y/N/e]:");
    fixture.0.store.freeze();
    terminal.press("y\n");
    terminal.wait_for("your text is kept in ");
    terminal.wait_for("ended with 8");
}
