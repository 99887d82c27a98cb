//! A real browser for the tests of web pages: headless Chromium, controlled by its WebDriver interface
//! (<https://www.w3.org/TR/webdriver/>).

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use super::wait::Wait;

/// A process that is killed at the end of the test, with the first line of its output that contains a text.
pub struct Process(Child);

impl Process {
    pub fn start(command: &mut Command, text: &str) -> (Self, String) {
        let mut process = Self(command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap());
        let mut lines = BufReader::new(process.0.stdout.take().unwrap()).lines().map(Result::unwrap);
        let line = lines.find(|line| line.contains(text)).unwrap_or_else(|| panic!("{command:?} ended"));
        // A process whose output is not read could hang.
        std::thread::spawn(move || lines.for_each(drop));
        (process, line)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A browser window. Without a user interface, but with everything that a page can use.
pub struct Browser {
    /// The URL of the session.
    pub session: String,
    pub http: reqwest::Client,
    _driver: Process,
}

impl Browser {
    /// Starts the browser. `profile`: a directory for its data.
    pub async fn start(profile: &Path) -> Self {
        pgherd::io::tls::install_provider();
        let (driver, line) = Process::start(Command::new("chromedriver").arg("--port=0"), "successfully on port ");
        let port: String = line.rsplit("on port ").next().unwrap().chars().take_while(char::is_ascii_digit).collect();
        let mut args = vec!["--headless", "--disable-gpu", "--disable-background-networking", "--no-first-run"];
        // Chromium refuses to run its sandbox as root.
        args.extend(nix::unistd::geteuid().is_root().then_some("--no-sandbox"));
        let profile = format!("--user-data-dir={}", profile.display());
        args.push(&profile);
        let options = json!({"capabilities": {"alwaysMatch": {"goog:chromeOptions": {"args": args}}}});
        let http = reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(60)).build().unwrap();
        let mut browser = Self { session: format!("http://127.0.0.1:{port}/session"), http, _driver: driver };
        let session = browser.send("", options).await;
        browser.session = format!("{}/{}", browser.session, session["sessionId"].as_str().unwrap());
        browser
    }

    /// Sends a command to the session, and returns the result.
    pub async fn send(&self, path: &str, body: Value) -> Value {
        let request = self.http.post(format!("{}{path}", self.session)).body(body.to_string());
        let text = request.send().await.unwrap().text().await.unwrap();
        let response: Value = serde_json::from_str(&text).unwrap();
        assert!(response["value"]["error"].is_null(), "{path}: {text}");
        response["value"].clone()
    }

    /// The value of a JavaScript expression in the page.
    pub async fn value(&self, expression: &str) -> Value {
        self.send("/execute/sync", json!({"script": format!("return {expression}"), "args": []})).await
    }

    /// Waits until the text of the page contains this.
    pub async fn wait_for(&self, text: &str) -> String {
        let mut wait = Wait::at_most(Duration::from_secs(60));
        loop {
            let page = self.value("document.body.innerText").await.as_str().unwrap().to_owned();
            if page.contains(text) {
                return page;
            }
            assert!(wait.pause().await, "`{text}` does not appear:\n{page}");
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The driver ends its browser when it is asked to, but not when it is killed.
        let _ = Command::new("curl").args(["-s", "-m", "5", "-X", "DELETE", &self.session]).output();
    }
}
