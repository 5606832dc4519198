//! Removes the values of hidden properties from a resource's messages, which readers, dumps and alert recipients all get.
//!
//! Programs quote their arguments in errors, whole or in parts. A secret is also recognised when it is escaped or split into lines,
//! but not in any other encoding.

use crate::api::Spec;
use csv_types::hidden::{NOT_SHOWN, is_free_text, is_secret_property, variable};
use serde_json::Value;
use std::collections::{BTreeMap, VecDeque};

/// A running resource quotes the values that it was started with, so earlier ones are kept too, up to this many parts.
const PARTS_MAX: usize = 4096;
/// A shorter part of free text is too common in messages, and too short for a password.
const PART_BYTES_MIN: usize = 4;
/// Further words in the name of a value that is kept out of the node's log too. Unlike a secret property, it may be something else.
const CREDENTIALS: [&str; 6] = ["token", "passphrase", "apikey", "api_key", "access_key", "credential"];

#[derive(Debug, Clone, PartialEq, Eq)]
struct Part {
    text: String,
    /// From a property that is a secret by its name.
    is_secret: bool,
}

impl Part {
    /// A secret may follow an option directly, as in `-pSECRET`. Anything else counts only as a whole word.
    fn is_at(&self, before: &str, rest: &str) -> bool {
        let Some(after) = rest.strip_prefix(&self.text) else { return false };
        let is_word = !before.ends_with(char::is_alphanumeric) && !after.starts_with(char::is_alphanumeric);
        is_word || self.is_secret && self.text.len() >= PART_BYTES_MIN
    }
}

/// The hidden values of one resource.
#[derive(Debug, Default)]
pub(crate) struct Mask {
    /// The oldest first.
    parts: VecDeque<Part>,
}

impl Mask {
    pub(crate) fn learn_spec(&mut self, spec: &Spec) {
        // The properties of the built-in type for tests only name entry points.
        if spec.kind != "Test" || spec.library.is_some() {
            self.learn(&spec.kind, &spec.properties);
        }
        // Scripts and libraries get the properties of their dependencies.
        for (name, value) in spec.depends_on.iter().flat_map(|dependency| &dependency.properties) {
            self.learn_secrets(name, value);
        }
    }

    /// The passwords among the arguments of a verb.
    pub(crate) fn learn_arguments(&mut self, arguments: &Value) {
        for (name, value) in arguments.as_object().into_iter().flatten() {
            match value.as_str() {
                Some(text) => _ = self.learn_secrets(name, text),
                None => self.learn_arguments(value),
            }
        }
    }

    /// True if the whole value is a secret. Otherwise it may still have a password in a URL.
    fn learn_secrets(&mut self, name: &str, whole: &str) -> bool {
        let (own_name, value) = variable(name, whole).unwrap_or((name, whole));
        let (own_name, value) = (own_name.to_lowercase(), value.trim());
        let is_credential =
            CREDENTIALS.iter().any(|word| own_name.ends_with(word)) && value.len() >= PART_BYTES_MIN;
        let is_secret = is_credential || is_secret_property(name, whole);
        for secret in is_secret.then_some(value).into_iter().chain(url_passwords(value)) {
            let lines = secret.lines().map(str::trim).filter(|line| line.len() >= PART_BYTES_MIN);
            let escaped = [format!("{secret:?}"), Value::from(secret).to_string()];
            let escaped = escaped.iter().map(|quoted| &quoted[1..quoted.len() - 1]);
            for text in lines.chain(escaped).chain([secret]) {
                self.add(Part { text: text.to_owned(), is_secret: true });
            }
        }
        is_secret
    }

    /// A systemd unit's name stays visible, like the program of a command.
    fn learn(&mut self, kind: &str, properties: &BTreeMap<String, String>) {
        for (name, whole) in properties {
            let value = variable(name, whole).map_or(whole.as_str(), |(_, value)| value).trim();
            if !self.learn_secrets(name, whole)
                && is_free_text(kind, name)
                && (kind, name.as_str()) != ("GenericService", "unit")
            {
                for text in parts_of(value, name == "command") {
                    self.add(Part { text, is_secret: false });
                }
            }
        }
    }

    fn add(&mut self, part: Part) {
        self.parts.retain(|known| *known != part);
        self.parts.extend(Some(part).filter(|part| !part.text.is_empty()));
        self.parts.drain(..self.parts.len().saturating_sub(PARTS_MAX));
    }

    /// `text` as anybody may see it.
    pub(crate) fn public(&self, text: &str) -> String {
        replace(text, self.parts.iter())
    }

    /// Masks the reasons in the reply to a verb, such as the last words of a QEMU in its status.
    pub(crate) fn public_reply(&self, mut reply: Value) -> Value {
        for field in ["why", "last_failure"] {
            if let Some(Value::String(text)) = reply.get_mut(field) {
                *text = self.public(text);
            }
        }
        reply
    }

    /// `text` for the node's log, which keeps the free text.
    pub(crate) fn local(&self, text: &str) -> String {
        replace(text, self.parts.iter().filter(|part| part.is_secret))
    }
}

/// Masks the reason for which properties are refused. It becomes the failure text of a task, which every reader sees.
#[must_use]
pub fn public_refusal(kind: &str, properties: &BTreeMap<String, String>, why: &str) -> String {
    // The errors about cloud-init's files quote no value, but have many words in common with the files.
    let mut quotable = properties.clone();
    quotable.retain(|name, _| !name.starts_with("cloud_"));
    let mut mask = Mask::default();
    mask.learn(kind, &quotable);
    mask.public(why)
}

/// Each `PASSWORD` of `scheme://user:PASSWORD@host`.
fn url_passwords(text: &str) -> impl Iterator<Item = &str> {
    text.split("://").skip(1).filter_map(|rest| {
        let authority = rest.split(|c: char| c == '/' || c.is_whitespace()).next()?;
        Some(authority.rsplit_once('@')?.0.split_once(':')?.1)
    })
}

/// The pieces in which a program may quote `value`. The program of a command is not hidden, since most errors are about it.
fn parts_of(value: &str, is_command: bool) -> Vec<String> {
    let words =
        shell_words::split(value).unwrap_or_else(|_| value.split_whitespace().map(str::to_owned).collect());
    let has_program = is_command && words.first().is_some_and(|first| !first.contains('='));
    let mut parts = Vec::from_iter((!has_program || words.len() > 1).then(|| value.to_owned()));
    for (index, word) in words.iter().enumerate().skip(usize::from(has_program)) {
        // A plain word such as `start` would be removed from unrelated sentences. After an option, it may be a password.
        let follows_option = index > 0 && words[index - 1].starts_with('-');
        if follows_option || !word.bytes().all(|byte| byte.is_ascii_lowercase()) {
            parts.push(word.clone());
        }
        let assigned = word.split([',', ' ']).filter_map(|item| item.split_once('='));
        parts.extend(assigned.map(|(_, value)| value.to_owned()));
        let listed = word.split([',', ':', '@']).skip(1).filter(|item| !item.contains('='));
        parts.extend(listed.map(str::to_owned));
    }
    parts.retain(|part| part.len() >= PART_BYTES_MIN && !["true", "false"].contains(&part.as_str()));
    parts
}

/// One pass with the longest match at each place, so that a replacement is never searched again.
fn replace<'a>(text: &str, parts: impl Iterator<Item = &'a Part>) -> String {
    let present: Vec<&Part> = parts.filter(|part| text.contains(&part.text)).collect();
    let (mut shown, mut hidden_until) = (String::new(), 0);
    for (at, character) in text.char_indices() {
        let (before, rest) = text.split_at(at);
        let longest =
            present.iter().filter(|part| part.is_at(before, rest)).map(|part| part.text.len()).max();
        match longest {
            Some(_) if at >= hidden_until => shown.push_str(NOT_SHOWN),
            None if at >= hidden_until => shown.push(character),
            Some(_) | None => {}
        }
        hidden_until = hidden_until.max(at + longest.unwrap_or(0));
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    fn properties(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|&(name, value)| (name.into(), value.into())).collect()
    }

    fn mask(kind: &str, pairs: &[(&str, &str)]) -> Mask {
        let mut mask = Mask::default();
        mask.learn(kind, &properties(pairs));
        mask
    }

    #[test]
    fn quoted_values_are_removed_and_the_cause_stays() {
        let (vm, app, agent) = ("VirtualMachine", "GenericApplication", "ocf:heartbeat:mysql");
        let object = ("extra_args", "-object secret,data=Hunter2,fromat=raw");
        for (kind, property, said, shown) in [
            (
                vm,
                object,
                "-object secret,data=Hunter2,fromat=raw: 'fromat' is unexpected",
                "#: 'fromat' is unexpected",
            ),
            (vm, object, "'Hunter2' is not base64", "'#' is not base64"),
            (vm, ("extra_args", "-object secret,data=a,hunter"), "bad option 'hunter'", "bad option '#'"),
            (app, ("command", "PGPASS=hunter /bin/db"), "PGPASS=hunter is missing", "# is missing"),
            (app, ("env", "DSN=db://bob:hunter@h/"), "bad password 'hunter'", "bad password '#'"),
            (vm, ("disk", "/srv/a.img"), "cannot open /srv/a.img", "cannot open /srv/a.img"),
            (vm, ("vnc_password", "abc"), "abc is not abcd", "# is not abcd"),
            (
                app,
                ("command", "/bin/db start -p hunter"),
                "/bin/db: start: bad hunter",
                "/bin/db: start: bad #",
            ),
            (app, ("command", "/bin/db -pHunter2"), "unknown option -pHunter2", "unknown option #"),
            (app, ("command", "/bin/db"), "/bin/db is missing", "/bin/db is missing"),
            (app, ("env2", "DSN=db://u:pw@h/"), "cannot reach db://u:pw@h/", "cannot reach #"),
            (app, ("env", "DB_PASSWORD=grün"), "mysql -pgrün failed", "mysql -p# failed"),
            (agent, ("login", "hunter"), "hunter was refused", "# was refused"),
            (agent, ("check", "true"), "check is true", "check is true"),
        ] {
            assert_eq!(mask(kind, &[property]).public(said), shown.replace('#', NOT_SHOWN));
        }
    }

    #[test]
    fn a_secret_stays_out_of_the_log_in_every_form_that_messages_have() {
        for (property, said) in [
            (("password", r#"Hun"ter\2"#), r#"Hun\"ter\\2"#),
            (("secret", "Hunter2\nsecond line"), "Hunter2"),
            (("env", "VAULT_TOKEN=Hunter2"), "Hunter2"),
            (("migration_uri", "qemu+ssh://root:Hunter2@NODE/system"), "Hunter2"),
        ] {
            assert_eq!(mask("LibvirtDomain", &[property]).local(said), NOT_SHOWN, "{property:?}");
        }
    }

    #[test]
    fn verbs_and_refusals_quote_no_secret() {
        let mut mask = mask("VirtualMachine", &[("extra_args", "-object secret,data=Hunter2")]);
        mask.learn_arguments(&serde_json::json!({ "user": "anna", "login": { "password": "Swordfish" } }));
        let status = |why: &str| serde_json::json!({ "status": "ended", "why": why, "last_failure": why });
        let shown = format!("anna: {NOT_SHOWN}, {NOT_SHOWN}");
        assert_eq!(mask.public_reply(status("anna: Hunter2, Swordfish")), status(&shown));

        let given = properties(&[("vnc_password", "Hunter2"), ("cloud_user_data", "#cloud-config")]);
        let refusal = public_refusal("VirtualMachine", &given, "#cloud-config: \"Hunter2\"");
        assert_eq!(refusal, format!("#cloud-config: \"{NOT_SHOWN}\""));
    }

    #[test]
    fn overlapping_secrets_leave_nothing() {
        let mask = mask("x", &[("secret", "abcdef"), ("password", "defghi")]);
        assert_eq!(mask.public("[abcdefghi]"), format!("[{NOT_SHOWN}]"));
    }

    #[test]
    fn the_local_log_keeps_free_text_but_no_secret() {
        let mask = mask("ocf:heartbeat:mysql", &[("datadir", "/srv/db"), ("password", "Hunter2")]);
        assert_eq!(mask.local("/srv/db Hunter2"), format!("/srv/db {NOT_SHOWN}"));
    }

    #[test]
    fn earlier_values_stay_hidden_up_to_the_bound() {
        let mut mask = mask("x", &[("password", "first")]);
        for number in 1..=PARTS_MAX {
            assert!(number % 1024 != 0 || mask.public("first") == NOT_SHOWN);
            mask.learn("x", &properties(&[("password", &format!("value {number}"))]));
        }
        assert_eq!((mask.parts.len(), mask.public("first").as_str()), (PARTS_MAX, "first"));
    }
}
