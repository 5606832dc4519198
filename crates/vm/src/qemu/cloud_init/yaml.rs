//! Reads YAML as cloud-init does, with `safe_load` of PyYAML.
//!
//! libyaml has the same grammar, except for tabs, and for `?` and `:` in brackets. The rules for tags, keys, anchors and dates are those
//! of PyYAML's constructor.

use super::Fault;
use libyaml_safer::{EventData, Parser, ScalarStyle};
use std::collections::BTreeMap;
use std::rc::Rc;

const DEPTH_MAX: usize = 100;
/// With every alias expanded.
const NODES_MAX: usize = 1 << 20;
/// Each of these colons costs another pass.
const TIGHT_COLONS_MAX: usize = 64;
const TIGHT_COLON: &str = "found unexpected ':'";
/// Replaces tabs, so that libyaml treats them as PyYAML does: never as white space.
const TAB: char = '\u{f8fe}';
const TAB_FAULT: &str = "a tab is allowed only in quotes, text blocks and comments; replace it with spaces";

#[derive(Debug)]
enum Data {
    /// The type of a plain scalar follows from its text. Any other is a string.
    Scalar {
        text: String,
        is_plain: bool,
    },
    List(Vec<Rc<Node>>),
    Map(BTreeMap<String, Rc<Node>>),
}

#[derive(Debug)]
pub(super) struct Node {
    line: usize,
    /// The number of nodes in it.
    size: usize,
    data: Data,
}

impl Node {
    pub(super) fn fault(&self, what: impl Into<String>) -> Fault {
        Fault::at(self.line, what)
    }

    pub(super) fn text(&self) -> Option<&str> {
        if let Data::Scalar { text, .. } = &self.data { Some(text) } else { None }
    }

    /// The text of a scalar without quotes.
    pub(super) fn plain(&self) -> Option<&str> {
        if let Data::Scalar { text, is_plain: true } = &self.data { Some(text) } else { None }
    }

    pub(super) fn list(&self) -> Option<&[Rc<Node>]> {
        if let Data::List(items) = &self.data { Some(items) } else { None }
    }

    pub(super) fn map(&self) -> Option<&BTreeMap<String, Rc<Node>>> {
        if let Data::Map(entries) = &self.data { Some(entries) } else { None }
    }

    pub(super) fn is_null(&self) -> bool {
        matches!(self.plain(), Some("" | "~" | "null" | "Null" | "NULL"))
    }

    /// The value of a key, unless it is null.
    pub(super) fn get(&self, key: &str) -> Option<&Node> {
        self.map()?.get(key).map(Rc::as_ref).filter(|value| !value.is_null())
    }

    pub(super) fn text_of(&self, key: &str) -> Option<&str> {
        self.get(key)?.text()
    }

    /// YAML 1.1 reads `52:54:00:12:34:56` as a number in base 60.
    pub(super) fn is_base_60(&self) -> bool {
        let Some((first, rest)) = self.plain().and_then(|text| text.split_once(':')) else { return false };
        let is_digit = |part: &str| matches!(part.as_bytes(), [b'0'..=b'9'] | [b'0'..=b'5', b'0'..=b'9']);
        !first.starts_with('0') && first.parse::<u64>().is_ok() && rest.split(':').all(is_digit)
    }
}

/// Does it have the form of a timestamp, but name a day or time that does not exist?
fn is_impossible_date(text: &str) -> bool {
    fn numbers(text: &str, separator: char) -> Option<[i16; 3]> {
        let number =
            |part: &str| part.parse().ok().filter(|_| part.bytes().all(|byte| byte.is_ascii_digit()));
        text.split(separator).map(number).collect::<Option<Vec<_>>>()?.try_into().ok()
    }
    let (date, time) = text.split_once(['T', 't', ' ']).unwrap_or((text, "0:00:00"));
    let time = time.trim_start().trim_end_matches('Z');
    let has_form = date.find('-') == Some(4) && (date.len() == 10 || date != text);
    let (Some([year, month, day]), Some([hour, minute, second]), true) =
        (numbers(date, '-'), numbers(time, ':'), has_form)
    else {
        return false;
    };
    let small = |number| i8::try_from(number).unwrap_or(i8::MAX);
    year == 0
        || jiff::civil::Date::new(year, small(month), small(day)).is_err()
        || hour > 23
        || minute.max(second) > 59
}

/// Python skips other characters, but requires the padding.
fn is_base64(text: &str) -> bool {
    let digits = text.bytes().filter(|byte| byte.is_ascii_alphanumeric() || b"+/".contains(byte)).count();
    text.is_ascii() && digits % 4 != 1 && (digits % 4 == 0 || digits % 4 + text.matches('=').count() >= 4)
}

/// Applies an explicit tag.
fn tagged(tag: Option<&str>, mut data: Data) -> Result<Data, &'static str> {
    let Some(tag) = tag.filter(|tag| *tag != "!") else { return Ok(data) };
    let name = tag.strip_prefix("tag:yaml.org,2002:").unwrap_or_default();
    let fits = match (&mut data, name) {
        (Data::Scalar { text, is_plain }, _) => {
            *is_plain = !matches!(name, "str" | "python/unicode" | "binary");
            match name {
                "str" | "python/unicode" | "null" | "merge" => true,
                "binary" => is_base64(text),
                "bool" => ["yes", "no", "true", "false", "on", "off"].contains(&text.to_lowercase().as_str()),
                "int" | "float" | "timestamp" => {
                    text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c))
                }
                _ => false,
            }
        }
        (Data::List(_), "seq" | "omap" | "pairs") | (Data::Map(_), "map" | "set") => true,
        (Data::List(_) | Data::Map(_), _) => false,
    };
    if fits { Ok(data) } else { Err("a value starts with \"!\", but is no valid YAML tag; put it in quotes") }
}

fn check_plain(text: &str, is_in_brackets: bool) -> Result<(), &'static str> {
    if text.contains(TAB) {
        Err(TAB_FAULT)
    } else if is_in_brackets && text.contains('?') {
        Err("a value in brackets has a \"?\"; put it in quotes")
    } else if is_impossible_date(text) {
        Err("a date does not exist; correct it, or put it in quotes")
    } else {
        Ok(())
    }
}

/// Why a pass has ended.
enum Stop {
    Fault(Fault),
    Syntax(libyaml_safer::Error),
}

impl From<Fault> for Stop {
    fn from(fault: Fault) -> Stop {
        Stop::Fault(fault)
    }
}

struct Loader<'a> {
    parser: Parser<&'a [u8]>,
    /// `None` until the node is complete.
    anchors: BTreeMap<String, Option<Rc<Node>>>,
    nodes: usize,
}

impl Loader<'_> {
    /// `None` at the end of a collection or of the input.
    fn node(&mut self, depth: usize, is_in_brackets: bool) -> Result<Option<Rc<Node>>, Stop> {
        let event = loop {
            let event = self.parser.parse().map_err(Stop::Syntax)?;
            if let EventData::DocumentStart { .. } = event.data {
                self.anchors.clear();
            } else if !matches!(event.data, EventData::StreamStart { .. } | EventData::DocumentEnd { .. }) {
                break event;
            }
        };
        let (line, first) = (line_of(event.start_mark), self.nodes);
        let fault = |what| Fault::at(line, what);
        self.nodes += 1;
        if depth > DEPTH_MAX || self.nodes > NODES_MAX {
            return Err(fault("the document is nested too deeply, or its aliases make it too large").into());
        }
        let (anchor, tag) = if let EventData::Scalar { anchor, tag, .. }
        | EventData::SequenceStart { anchor, tag, .. }
        | EventData::MappingStart { anchor, tag, .. } = &event.data
        {
            (anchor.clone(), tag.clone())
        } else if let EventData::Alias { anchor } = &event.data {
            let node = self.anchors.get(anchor).cloned().flatten();
            let node = node.ok_or_else(|| {
                fault("a value starts with \"*\", but names no earlier anchor; put it in quotes")
            })?;
            self.nodes += node.size;
            return Ok(Some(node));
        } else {
            return Ok(None);
        };
        if anchor.clone().is_some_and(|anchor| self.anchors.insert(anchor, None).is_some()) {
            return Err(fault("an anchor is defined twice; rename it").into());
        }
        let data = if let EventData::Scalar { value, style, .. } = event.data {
            let is_plain = style == ScalarStyle::Plain;
            is_plain.then(|| check_plain(&value, is_in_brackets)).transpose().map_err(fault)?;
            Data::Scalar { text: value.replace(TAB, "\t"), is_plain }
        } else if let EventData::SequenceStart { style, .. } = event.data {
            let items = self.children(depth, style == libyaml_safer::SequenceStyle::Flow)?;
            items.iter().try_for_each(|item| check_value(item))?;
            Data::List(items)
        } else {
            let is_flow = matches!(
                event.data,
                EventData::MappingStart { style: libyaml_safer::MappingStyle::Flow, .. }
            );
            mapping(&self.children(depth, is_flow)?)?
        };
        let data = tagged(tag.as_deref(), data).map_err(fault)?;
        let node = Rc::new(Node { line, size: self.nodes - first, data });
        self.anchors.extend(anchor.map(|anchor| (anchor, Some(Rc::clone(&node)))));
        Ok(Some(node))
    }

    fn children(&mut self, depth: usize, is_in_brackets: bool) -> Result<Vec<Rc<Node>>, Stop> {
        std::iter::from_fn(|| self.node(depth + 1, is_in_brackets).transpose()).collect()
    }
}

fn line_of(mark: libyaml_safer::Mark) -> usize {
    usize::try_from(mark.line).unwrap_or_default() + 1
}

fn check_value(node: &Node) -> Result<(), Fault> {
    match node.plain() {
        Some("=" | "<<") => Err(node.fault("\"=\" and \"<<\" are reserved as values; put them in quotes")),
        _ => Ok(()),
    }
}

/// `children` are keys and values in turn. The last of equal keys counts, and `<<` adds the keys that are missing.
fn mapping(children: &[Rc<Node>]) -> Result<Data, Fault> {
    let (mut entries, mut merged) = (BTreeMap::new(), BTreeMap::new());
    for pair in children.chunks_exact(2) {
        let (key, value) = (&pair[0], &pair[1]);
        if key.plain() == Some("<<") {
            for source in value.list().unwrap_or(std::slice::from_ref(value)).iter().rev() {
                merged.extend(source.map().ok_or_else(|| key.fault("\"<<\" takes only mappings"))?.clone());
            }
            continue;
        }
        let name = key.text().ok_or_else(|| {
            key.fault(
                "a key is a list or mapping; put {{ }} in quotes, or make \"## template: jinja\" the first line of user data",
            )
        })?;
        check_value(value)?;
        entries.insert(name.to_owned(), Rc::clone(value));
    }
    merged.extend(entries);
    Ok(Data::Map(merged))
}

fn syntax_fault(error: &libyaml_safer::Error, source: &str) -> Fault {
    let Some(line) = error.problem_mark().map(line_of) else {
        let line = source.lines().position(|line| line.contains(|c: char| c.is_control() && c != '\r'));
        return Fault::at(line.unwrap_or_default() + 1, "it has a control character; remove it");
    };
    if let Some(at) = source.lines().take(line).position(|text| text.contains(":\u{a0}")) {
        return Fault::at(at + 1, "a no-break space follows a colon; replace it with a space");
    }
    let has_tab = |line: &usize| source.lines().nth(line - 1).is_some_and(|text| text.contains(TAB));
    match error.context_mark().map(line_of).into_iter().chain([line]).find(has_tab) {
        Some(line) => Fault::at(line, TAB_FAULT),
        // libyaml's texts are constants.
        None => Fault::at(line, format!("it is not valid YAML ({})", error.problem())),
    }
}

/// All documents in `text`.
fn documents(text: &str) -> Result<Vec<Rc<Node>>, Fault> {
    let mut source =
        format!("{text}\n").replace("\\\t", &format!("\\/{TAB}")).replace('\t', &TAB.to_string());
    for _ in 0..=TIGHT_COLONS_MAX {
        // The parser panics at some malformed tags.
        let pass = std::panic::catch_unwind(|| {
            let mut loader = Loader { parser: Parser::new(), anchors: BTreeMap::new(), nodes: 0 };
            loader.parser.set_input(source.as_bytes());
            loader.children(0, false)
        });
        let error =
            match pass.map_err(|_| Fault::new("a value starts with \"!\", but is no valid YAML tag"))? {
                Ok(documents) => return Ok(documents),
                Err(Stop::Fault(fault)) => return Err(fault),
                Err(Stop::Syntax(error)) => error,
            };
        // PyYAML reads `{a:[b]}` as `{a: [b]}`.
        let colon = error.problem_mark().and_then(|mark| usize::try_from(mark.index).ok());
        let rest = |at: &usize| source.get(*at..).unwrap_or_default();
        match colon.filter(|at| {
            error.problem() == TIGHT_COLON && rest(at).starts_with(':') && !rest(at).starts_with(":?")
        }) {
            Some(at) => source.insert(at + 1, ' '),
            None => return Err(syntax_fault(&error, &source)),
        }
    }
    Err(Fault::new("too many colons in brackets have no space after them; add the spaces"))
}

/// The only document in `text`, unless it is empty.
pub(super) fn load(text: &str) -> Result<Option<Rc<Node>>, Fault> {
    let mut documents = documents(text)?.into_iter();
    match (documents.next(), documents.next()) {
        (_, Some(second)) => Err(second.fault("a second document follows \"---\"; merge the two")),
        (first, None) => Ok(first.filter(|first| !first.is_null())),
    }
}
