//! Chromium with the screen of a phone, controlled by the DevTools protocol over pipes.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Stdio};
use std::sync::mpsc;
use std::time::Instant;

use graven_test_support::isolated;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::{PATIENCE, pause, wait_for_exit};

/// A browser with one open page. An uncaught exception in the page fails the test.
pub(super) struct Browser {
    process: Child,
    commands: ChildStdin,
    messages: mpsc::Receiver<Value>,
    /// The DevTools session of the page.
    session: Option<Value>,
    last_id: u64,
    _profile: TempDir,
}

/// The options of a headless Chromium with this profile directory.
pub(super) fn options(profile: &Path) -> Vec<String> {
    // Without these options, Chromium contacts its vendor.
    let quiet = ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-first-run"];
    let sandbox = rustix::process::geteuid().is_root().then_some("--no-sandbox");
    let fixed = ["--headless", "--disable-gpu", "--disable-quic"].into_iter().chain(quiet).chain(sandbox);
    fixed.map(str::to_owned).chain([format!("--user-data-dir={}", profile.display())]).collect()
}

impl Browser {
    pub(super) fn open(url: &str) -> Browser {
        let profile = tempfile::tempdir().expect("a directory");
        let mut command = isolated("sh");
        // Chromium reads commands from descriptor 3, and writes messages to descriptor 4.
        command.args(["-c", "exec chromium \"$@\" 3<&0 4>&1 </dev/null >/dev/null 2>&1", "sh"]);
        // Each test cluster has a certificate authority of its own.
        command.args(options(profile.path())).args(["--remote-debugging-pipe", "--ignore-certificate-errors"]);
        command.arg("about:blank").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().expect("Chromium starts");
        let (commands, output) = (process.stdin.take().expect("piped"), process.stdout.take().expect("piped"));
        let (sender, messages) = mpsc::channel();
        std::thread::spawn(move || {
            let mut texts = BufReader::new(output).split(0).map_while(Result::ok);
            texts.try_for_each(|text| sender.send(serde_json::from_slice(&text).unwrap_or_default()))
        });
        let mut browser = Browser { process, commands, messages, session: None, last_id: 0, _profile: profile };
        let target = browser.call("Target.createTarget", &json!({"url": "about:blank"}));
        let attach = json!({"targetId": target["targetId"], "flatten": true});
        browser.session = Some(browser.call("Target.attachToTarget", &attach)["sessionId"].take());
        browser.call("Runtime.enable", &json!({}));
        let screen = json!({"width": PHONE_WIDTH, "height": 664, "deviceScaleFactor": 1, "mobile": true});
        browser.call("Emulation.setDeviceMetricsOverride", &screen);
        browser.call("Page.navigate", &json!({"url": url}));
        browser.wait_until("location.host !== '' && document.readyState === 'complete'");
        browser
    }

    /// The value of a JavaScript expression; `null` if it throws, or while the page loads.
    pub(super) fn evaluate(&mut self, expression: &str) -> Value {
        self.call("Runtime.evaluate", &json!({"expression": expression, "returnByValue": true}))["result"]["value"]
            .take()
    }

    /// Changes the fragment of the page's URL.
    pub(super) fn go(&mut self, fragment: &str) {
        self.evaluate(&format!("location.hash = {}", json!(fragment)));
    }

    #[track_caller]
    pub(super) fn click(&mut self, selector: &str) {
        let element = element(selector);
        self.wait_until(&format!("{element}.checkVisibility() && ({element}.click(), true)"));
    }

    /// Replaces the text of an input.
    pub(super) fn fill(&mut self, selector: &str, text: &str) {
        let element = element(selector);
        self.evaluate(&format!("{element}.value = {}; {element}.dispatchEvent(new Event('input'))", json!(text)));
    }

    /// Waits until an element is visible and contains all these texts. Fails if the page is then
    /// wider than the screen.
    #[track_caller]
    pub(super) fn wait_for_text(&mut self, selector: &str, texts: &[&str]) {
        let (element, texts) = (element(selector), json!(texts));
        self.wait_until(&format!(
            "{element}.checkVisibility() && {texts}.every(it => {element}.textContent.includes(it))"
        ));
        let width = self.evaluate("document.documentElement.scrollWidth");
        assert!(width.as_u64().is_some_and(|width| width <= PHONE_WIDTH), "with {texts} the page is {width} wide");
    }

    #[track_caller]
    pub(super) fn wait_for_count(&mut self, selector: &str, count: usize) {
        self.wait_until(&format!("document.querySelectorAll({}).length === {count}", json!(selector)));
    }

    /// Waits until a JavaScript expression is true.
    #[track_caller]
    pub(super) fn wait_until(&mut self, condition: &str) {
        let begun = Instant::now();
        while self.evaluate(condition) != true {
            if begun.elapsed() > PATIENCE {
                panic!("waited in vain for {condition}: {}", self.evaluate("document.body.innerText.slice(0, 2000)"));
            }
            pause(begun);
        }
    }

    /// Sends a command, and returns its result; `null` if it fails.
    fn call(&mut self, method: &str, parameters: &Value) -> Value {
        self.last_id += 1;
        let mut command = json!({"id": self.last_id, "method": method, "params": parameters});
        if let Some(session) = &self.session {
            command["sessionId"] = session.clone();
        }
        self.commands.write_all(format!("{command}\0").as_bytes()).expect("Chromium runs");
        loop {
            let mut message = self.messages.recv_timeout(PATIENCE).expect("Chromium answers");
            assert_ne!(message["method"], "Runtime.exceptionThrown", "{message}");
            if message["id"] == self.last_id {
                return message["result"].take();
            }
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.commands.write_all(b"{\"id\":0,\"method\":\"Browser.close\"}\0");
        if std::thread::panicking() {
            let _ = self.process.kill();
            let _ = self.process.wait();
        } else {
            wait_for_exit(&mut self.process, PATIENCE);
        }
    }
}

fn element(selector: &str) -> String {
    format!("document.querySelector({})", json!(selector))
}

/// In CSS pixels.
const PHONE_WIDTH: u64 = 390;
