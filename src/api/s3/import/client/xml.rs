//! A view of an XML document that preserves element order, whitespace and unknown elements.

use quick_xml::Reader;
use quick_xml::escape::unescape;
use quick_xml::events::Event;

use crate::s3::import::source::SourceError;

/// An element of a well-formed document.
#[derive(Debug, Clone, Copy)]
pub struct Element<'a> {
    pub name: &'a str,
    /// The element's markup, including its tags.
    pub markup: &'a str,
    content: &'a str,
}

impl<'a> Element<'a> {
    /// Returns the root element of a complete document.
    pub fn root(document: &'a str) -> Result<Self, SourceError> {
        let root = elements(document.trim_start_matches('\u{feff}')).next();
        root.ok_or_else(|| invalid("XML document"))
    }

    pub fn children(self) -> impl Iterator<Item = Element<'a>> {
        elements(self.content)
    }

    /// Returns the first element at a path such as `Rule/Status`.
    pub fn find(self, path: &str) -> Option<Self> {
        path.split('/').try_fold(self, |parent, name| {
            parent.children().find(|child| child.name == name)
        })
    }

    /// Returns the text of the first element at `path`.
    pub fn text(self, path: &str) -> Option<String> {
        let content = self.find(path)?.content;
        let text = unescape(content).ok().filter(|_| !content.contains('<'))?;
        Some(text.into_owned())
    }

    pub(super) fn required(self, path: &str) -> Result<String, SourceError> {
        self.text(path).ok_or_else(|| invalid(path))
    }
}

/// Returns the top-level elements of `text`, up to the first error.
fn elements(text: &str) -> impl Iterator<Item = Element<'_>> {
    let mut reader = Reader::from_str(text);
    let slice = move |start: u64, end: u64| text.get(start as usize..end as usize);
    std::iter::from_fn(move || {
        loop {
            let start = reader.buffer_position();
            let content = match reader.read_event().ok()? {
                Event::Start(tag) => reader.read_to_end(tag.name()).ok()?,
                Event::Empty(_) => 0..0,
                Event::Eof => return None,
                _ => continue,
            };
            let markup = slice(start, reader.buffer_position())?;
            return Some(Element {
                name: markup.split(['<', '>', '/', ' ', '\t', '\r', '\n']).nth(1)?,
                markup,
                content: slice(content.start, content.end)?,
            });
        }
    })
}

pub(super) fn invalid(subject: &str) -> SourceError {
    SourceError::Rejected(format!(
        "the source's response has no valid {subject}: check that the URL is that of the S3 API"
    ))
}
