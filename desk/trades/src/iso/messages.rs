//! Reads ISO 20022 messages and their business headers from XML, and flattens each message into a list of element paths
//! and values.

use std::error::Error;
use std::io::{ErrorKind, Read};
use std::sync::Arc;

use quick_xml::NsReader;
use quick_xml::escape::resolve_xml_entity;
use quick_xml::events::{BytesRef, BytesStart, Event};
use quick_xml::name::ResolveResult;

use super::shape::SeenElements;
use crate::fault::{LineFault, UnreadableFile};
use crate::mapping::FieldMappingReport;
use crate::text::TextReader;

pub(super) const INSTRUCTION_ROOT_ELEMENT: &str = "SctiesSttlmTxInstr";
pub(super) const CANCELLATION_ROOT_ELEMENT: &str = "SctiesTxCxlReq";
/// The messages that are recognised even outside a `Document`: sese.023, sese.020, sese.030 and sese.038.
const KNOWN_ROOT_ELEMENTS: [&str; 4] =
    [INSTRUCTION_ROOT_ELEMENT, CANCELLATION_ROOT_ELEMENT, "SctiesSttlmCondsModReq", "SctiesSttlmTxModReq"];
/// The maximum size of a message, and of any text or tag between messages, in bytes. A typical instruction is a few
/// kilobytes.
const MESSAGE_BYTES_MAX: usize = 256 * 1024;
/// The maximum nesting depth of XML elements. An instruction in an envelope reaches about 12.
const DEPTH_MAX: usize = 64;
/// The maximum length of an element path, in bytes. The schema's paths have about 100.
const PATH_BYTES_MAX: usize = 512;

/// One ISO 20022 message, flattened from the content of a `Document`.
#[derive(Debug)]
pub(crate) struct IsoMessage {
    pub(super) line: u64,
    /// The name of the message's root element.
    pub(super) root_element_name: String,
    /// The message's XML namespace, or an empty string if it has none.
    pub(super) namespace: Arc<str>,
    /// The elements and attributes under the root element, in document order.
    pub(super) elements: Vec<IsoElement>,
    /// The business header's `CpyDplct` code, if it marks the message as a copy.
    pub(super) copy_duplicate_code: Option<String>,
    /// The error for the message's first unknown or unsupported element, if any.
    pub(super) fault: Option<LineFault>,
}

/// An XML element or attribute of an ISO 20022 message.
#[derive(Debug)]
pub(super) struct IsoElement {
    /// The path from the message's root, such as `SttlmAmt/Amt` or `SttlmAmt/Amt/@Ccy`.
    pub(super) path: String,
    /// The number of ancestor elements in `path`.
    pub(super) depth: usize,
    pub(super) text: String,
    /// Whether the element's namespace differs from the message's.
    pub(super) has_foreign_namespace: bool,
}

#[derive(Debug)]
pub(crate) struct IsoMessageReader<R> {
    reader: NsReader<TextReader<R>>,
    buffer: Vec<u8>,
    open_elements: Vec<OpenElement>,
    seen_elements: SeenElements,
    header: Option<BusinessHeader>,
    /// The line of the first business header that marks a message as a copy.
    first_copy_indicator_line: Option<u64>,
    first_orphan_header_line: Option<u64>,
}

#[derive(Debug)]
struct OpenElement {
    name: String,
    namespace: Arc<str>,
    line: u64,
    contains_message: bool,
}

/// An ISO 20022 business application header (`AppHdr`). It applies to the next message and to all later messages in the
/// same parent element.
#[derive(Debug)]
struct BusinessHeader {
    line: u64,
    /// The number of elements that enclose the header, or `None` once its parent element has closed.
    depth: Option<usize>,
    copy_duplicate_code: Option<String>,
    is_attached_to_message: bool,
}

/// A simplified XML parser event.
enum XmlEvent {
    Opened { attributes: Vec<(String, String)> },
    Text(String),
    Closed(Option<OpenElement>),
    End,
}

impl<R: Read> IsoMessageReader<R> {
    pub(crate) fn new(text: TextReader<R>) -> Self {
        let mut reader = NsReader::from_reader(text);
        reader.config_mut().expand_empty_elements = true;
        Self {
            reader,
            buffer: Vec::new(),
            open_elements: Vec::new(),
            seen_elements: SeenElements::default(),
            header: None,
            first_copy_indicator_line: None,
            first_orphan_header_line: None,
        }
    }

    /// Returns the next message. Unsupported messages are returned too, so that they are not silently skipped.
    pub(crate) fn next_message(&mut self) -> Result<Option<IsoMessage>, UnreadableFile> {
        let message = loop {
            self.reader.get_mut().remaining_budget_bytes = MESSAGE_BYTES_MAX;
            match (self.next_event()?, self.open_elements.as_slice()) {
                (XmlEvent::End, _) => return self.replace_header(None).map(|()| None),
                (XmlEvent::Opened { .. }, [.., element]) if element.name == "AppHdr" => self.read_header()?,
                (XmlEvent::Opened { .. }, open_elements) if begins_message(open_elements) => {
                    break self.read_message()?;
                }
                (XmlEvent::Closed(Some(closed)), open_elements) => {
                    if let Some(header) = self.header.as_mut().filter(|it| it.depth > Some(open_elements.len())) {
                        header.depth = None;
                    }
                    let is_new_namespace =
                        open_elements.last().is_none_or(|parent| parent.namespace != closed.namespace);
                    let is_message =
                        closed.name == "Document" || (is_new_namespace && is_message_namespace(&closed.namespace));
                    if is_message && !closed.contains_message {
                        let OpenElement { name, namespace, line, .. } = closed;
                        break IsoMessage {
                            line,
                            root_element_name: name,
                            namespace,
                            elements: Vec::new(),
                            copy_duplicate_code: None,
                            fault: None,
                        };
                    }
                }
                _ => {}
            }
        };
        self.open_elements.iter_mut().for_each(|ancestor| ancestor.contains_message = true);
        let header = self.header.as_mut().filter(|header| !header.is_attached_to_message || header.depth.is_some());
        let copy = header.and_then(|header| {
            header.is_attached_to_message = true;
            header.copy_duplicate_code.clone()
        });
        let fault = self.seen_elements.validate(&message.root_element_name, &message.elements).err();
        Ok(Some(IsoMessage { copy_duplicate_code: copy, fault, ..message }))
    }

    /// Returns which elements of the messages so far were read and which were ignored.
    pub(crate) fn field_mapping_report(&self) -> FieldMappingReport {
        self.seen_elements.field_mapping_report()
    }

    /// Reads a business header. A message marked as a duplicate (`DUPL` or `PssblDplct`) is processed normally, because
    /// an instruction settles at most once.
    fn read_header(&mut self) -> Result<(), UnreadableFile> {
        let IsoMessage { line, elements, .. } = self.read_message()?;
        if elements.iter().any(|it| KNOWN_ROOT_ELEMENTS.iter().any(|name| it.path.ends_with(name))) {
            return Err(UnreadableFile::at_line(
                line,
                "a message is nested inside its business header: put the message after the header",
            ));
        }
        let copy = elements.into_iter().find(|it| it.path == "CpyDplct" && it.text != "DUPL").map(|it| it.text);
        self.first_copy_indicator_line = self.first_copy_indicator_line.or(copy.as_ref().map(|_| line));
        self.replace_header(Some(BusinessHeader {
            line,
            depth: Some(self.open_elements.len()),
            copy_duplicate_code: copy,
            is_attached_to_message: false,
        }))
    }

    fn replace_header(&mut self, next: Option<BusinessHeader>) -> Result<(), UnreadableFile> {
        let unused_header = std::mem::replace(&mut self.header, next).filter(|last| !last.is_attached_to_message);
        self.first_orphan_header_line = self.first_orphan_header_line.or(unused_header.map(|header| header.line));
        match self.first_orphan_header_line.zip(self.first_copy_indicator_line) {
            Some((unused_header, copy)) => Err(UnreadableFile::at_line(
                unused_header,
                format!(
                    "no message follows this header, so it is unclear which message line {copy} marks as a copy: \
                     put each header before its message"
                ),
            )),
            None => Ok(()),
        }
    }

    /// Reads the rest of the element that has just been opened.
    fn read_message(&mut self) -> Result<IsoMessage, UnreadableFile> {
        let (line, outside) = (self.reader.get_ref().line(), self.open_elements.len());
        let (name, namespace) =
            self.open_elements.last().map(|it| (it.name.clone(), it.namespace.clone())).unwrap_or_default();
        let (mut elements, mut ancestors) = (Vec::<IsoElement>::new(), Vec::<usize>::new());
        while self.open_elements.len() >= outside {
            match (self.next_event()?, self.open_elements.last()) {
                (XmlEvent::Opened { attributes }, Some(opened)) => {
                    // Rename `BICOrBEI`, the element name in schemas before 2019, to the current name `AnyBIC`.
                    let name = if opened.name == "BICOrBEI" { "AnyBIC" } else { &opened.name };
                    let path =
                        ancestors.last().map_or_else(|| name.to_owned(), |at| format!("{}/{name}", elements[*at].path));
                    if path.len() > PATH_BYTES_MAX {
                        return Err(UnreadableFile::at_line(line, "the names of this message's elements are too long"));
                    }
                    let (depth, has_foreign_namespace) =
                        (ancestors.len(), !opened.namespace.is_empty() && opened.namespace != namespace);
                    ancestors.push(elements.len());
                    let attribute = |(name, text)| IsoElement {
                        path: format!("{path}/@{name}"),
                        depth: depth + 1,
                        text,
                        has_foreign_namespace,
                    };
                    let attributes: Vec<IsoElement> = attributes.into_iter().map(attribute).collect();
                    elements.push(IsoElement { path, depth, text: String::new(), has_foreign_namespace });
                    elements.extend(attributes);
                }
                (XmlEvent::Text(more), _) => {
                    ancestors.last().into_iter().for_each(|at| elements[*at].text.push_str(&more))
                }
                _ => drop(ancestors.pop()),
            }
        }
        elements.iter_mut().for_each(|element| element.text = element.text.trim().to_owned());
        // Move a hold indicator into an `Ind` child element, because early schema versions put the value directly in
        // `HldInd`.
        if let Some(at) = elements.iter().position(|it| it.path == "SttlmParams/HldInd" && !it.text.is_empty()) {
            let (path, text) = ("SttlmParams/HldInd/Ind".to_owned(), std::mem::take(&mut elements[at].text));
            elements.insert(at + 1, IsoElement { path, depth: 2, text, has_foreign_namespace: false });
        }
        insert_missing_owner_id_element(&mut elements);
        Ok(IsoMessage { line, root_element_name: name, namespace, elements, copy_duplicate_code: None, fault: None })
    }

    fn next_event(&mut self) -> Result<XmlEvent, UnreadableFile> {
        self.buffer.clear();
        let event = self.reader.read_event_into(&mut self.buffer);
        let line = self.reader.get_ref().line();
        let error = |reason: &str| UnreadableFile::at_line(line, reason);
        Ok(match event.map_err(|fault| xml_error(line, fault))? {
            Event::Start(_) | Event::Empty(_) if self.open_elements.len() >= DEPTH_MAX => {
                return Err(error("elements are nested more than 64 deep"));
            }
            Event::Start(tag) | Event::Empty(tag) => {
                let (namespace, name) = self.reader.resolver().resolve_element(tag.name());
                let namespace = match &namespace {
                    ResolveResult::Bound(namespace) => namespace.as_ref(),
                    ResolveResult::Unknown(prefix) => prefix,
                    ResolveResult::Unbound => "",
                };
                let inherited_namespace =
                    self.open_elements.last().map(|parent| &parent.namespace).filter(|it| ***it == *namespace);
                let namespace = inherited_namespace.map_or_else(|| Arc::from(namespace), Arc::clone);
                let name = name.as_ref().to_owned();
                self.open_elements.push(OpenElement { name, namespace, line, contains_message: false });
                XmlEvent::Opened { attributes: attributes_of(&tag).map_err(|fault| xml_error(line, fault))? }
            }
            Event::End(_) => XmlEvent::Closed(self.open_elements.pop()),
            Event::Text(text) => XmlEvent::Text(text.into_inner().into_owned()),
            Event::CData(text) => XmlEvent::Text(text.into_inner().into_owned()),
            Event::GeneralRef(name) => XmlEvent::Text(
                resolve_entity(&name).ok_or_else(|| error("an entity is not one of the five that XML defines"))?,
            ),
            Event::DocType(_) => {
                return Err(error(
                    "the file has a DOCTYPE, which ISO 20022 does not use: remove it, or save a sheet as CSV",
                ));
            }
            Event::Comment(_) | Event::Decl(_) | Event::PI(_) => XmlEvent::Text(String::new()),
            Event::Eof if self.open_elements.is_empty() => XmlEvent::End,
            Event::Eof => return Err(error("the file ends inside an element: it is truncated")),
        })
    }
}

/// Wraps the account owner's name in an `Id` element, which early versions of sese.020 omit.
fn insert_missing_owner_id_element(elements: &mut Vec<IsoElement>) {
    let is_bare =
        |it: &IsoElement| ["AcctOwnr/AnyBIC", "AcctOwnr/PrtryId"].iter().any(|path| it.path.starts_with(path));
    let Some(first) = elements.iter().position(is_bare) else { return };
    for element in elements[first..].iter_mut().take_while(|it| is_bare(it)) {
        element.path.insert_str("AcctOwnr/".len(), "Id/");
        element.depth += 1;
    }
    elements.insert(
        first,
        IsoElement { path: "AcctOwnr/Id".to_owned(), depth: 1, text: String::new(), has_foreign_namespace: false },
    );
}

/// Returns whether the innermost open element is the root of a message. A parent named `Document` is not sufficient,
/// because an envelope may also use that name.
fn begins_message(open_elements: &[OpenElement]) -> bool {
    match open_elements {
        [.., element] if KNOWN_ROOT_ELEMENTS.contains(&element.name.as_str()) => true,
        [.., parent, element] if parent.name == "Document" => {
            is_message_namespace(&parent.namespace) || element.name.starts_with("Scties")
        }
        _ => false,
    }
}

fn is_message_namespace(namespace: &str) -> bool {
    namespace.contains(":20022:") && !namespace.contains("head.")
}

/// Returns a tag's attributes, except namespace declarations and schema locations.
fn attributes_of(tag: &BytesStart<'_>) -> Result<Vec<(String, String)>, quick_xml::Error> {
    let mut found = Vec::new();
    for attribute in tag.attributes() {
        let attribute = attribute?;
        if attribute.key.as_namespace_binding().is_none() && !attribute.key.as_ref().ends_with("chemaLocation") {
            found.push((attribute.key.to_string(), attribute.value.into_owned()));
        }
    }
    Ok(found)
}

fn resolve_entity(name: &BytesRef<'_>) -> Option<String> {
    match name.resolve_char_ref().ok()? {
        Some(character) => Some(character.to_string()),
        None => resolve_xml_entity(name).map(str::to_owned),
    }
}

fn xml_error(line: u64, fault: quick_xml::Error) -> UnreadableFile {
    let quick_xml::Error::Io(cause) = &fault else {
        let fault: String = fault.source().unwrap_or(&fault).to_string().chars().take(200).collect();
        return UnreadableFile::at_line(line, format!("the XML is not well-formed: {fault}"));
    };
    match cause.kind() == ErrorKind::FileTooLarge {
        true => UnreadableFile::at_line(line, "a message exceeds 256 KiB"),
        false => std::io::Error::new(cause.kind(), cause.to_string()).into(),
    }
}
