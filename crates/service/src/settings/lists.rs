//! Parses list settings such as `1=host:port,2=host:port` and `host:port,host:port`. A configuration file may also use
//! arrays.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use seams::Address;
use serde::{Deserialize, Deserializer, Serialize, de};
use toml::Value;

use super::trim_quotes;

/// Node addresses by node id.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "String")]
pub struct MemberList(BTreeMap<u64, Address>);

/// A list of addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "String")]
pub struct AddressList(Vec<Address>);

impl MemberList {
    /// Whether the list is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of listed nodes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// The address of a node.
    #[must_use]
    pub fn get(&self, node: u64) -> Option<&Address> {
        self.0.get(&node)
    }

    /// Iterates over the nodes and their addresses in ascending order of node id.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &Address)> {
        self.0.iter().map(|(node, address)| (*node, address))
    }

    /// The nodes and their addresses as a map.
    pub const fn as_map(&self) -> &BTreeMap<u64, Address> {
        &self.0
    }
}

impl FromIterator<(u64, Address)> for MemberList {
    fn from_iter<I: IntoIterator<Item = (u64, Address)>>(members: I) -> Self {
        Self(members.into_iter().collect())
    }
}

impl FromIterator<Address> for AddressList {
    fn from_iter<I: IntoIterator<Item = Address>>(addresses: I) -> Self {
        Self(addresses.into_iter().collect())
    }
}

impl AddressList {
    /// The addresses in the order in which they were given.
    pub fn as_slice(&self) -> &[Address] {
        &self.0
    }
}

/// Splits a list at commas and newlines. Trims white space and quotes from each item, and skips empty items.
pub fn split_list(text: &str) -> impl Iterator<Item = &str> {
    trim_quotes(text).split([',', '\n']).map(trim_quotes).filter(|item| !item.is_empty())
}

/// Reads a list from a configuration file into the comma-separated form that its flag takes.
///
/// # Errors
/// If the value is not a string, an integer or an array of those.
pub fn deserialize_list<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    to_comma_separated(&Value::deserialize(input)?).map(Some).map_err(de::Error::custom)
}

fn to_comma_separated(list: &Value) -> Result<String, String> {
    let text = |item: &Value| item.as_str().map(str::to_owned).or_else(|| Some(item.as_integer()?.to_string()));
    let items = list.as_array().map_or(std::slice::from_ref(list), Vec::as_slice);
    let items: Option<Vec<String>> = items.iter().map(text).collect();
    Ok(items.ok_or("expected a list: write an array of strings, or one comma-separated string")?.join(","))
}

/// Parses an address of the form `host:port`. The port must not be 0.
fn parse_address(text: &str) -> Result<Address, String> {
    let port = text.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port.parse::<u16>());
    match port {
        _ if text.contains(|character: char| character.is_whitespace() || matches!(character, ';' | '"' | '\'')) => {
            Err(format!("{text:?} is not HOST:PORT: addresses are separated by commas"))
        }
        Some(Ok(port)) if port > 0 => Ok(Address::new(text)),
        _ => Err(format!("{text:?} is not HOST:PORT")),
    }
}

impl FromStr for MemberList {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut members = BTreeMap::new();
        for item in split_list(text) {
            let (node_id, host_port) =
                item.split_once('=').ok_or_else(|| format!("{item:?} is not NUMBER=HOST:PORT"))?;
            let node_id = node_id.trim().parse().ok().filter(|node_id| *node_id > 0);
            let node_id = node_id.ok_or_else(|| format!("{item:?} does not begin with a node id (1 or higher)"))?;
            if members.insert(node_id, parse_address(host_port.trim())?).is_some() {
                return Err(format!("node {node_id} is listed twice"));
            }
        }
        Ok(Self(members))
    }
}

impl FromStr for AddressList {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        split_list(text).map(parse_address).collect::<Result<_, _>>().map(Self)
    }
}

impl fmt::Display for MemberList {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let formatted_members: Vec<String> = self.0.iter().map(|(node, address)| format!("{node}={address}")).collect();
        formatter.write_str(&formatted_members.join(","))
    }
}

impl fmt::Display for AddressList {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let formatted_addresses: Vec<&str> = self.0.iter().map(Address::as_str).collect();
        formatter.write_str(&formatted_addresses.join(","))
    }
}

macro_rules! as_text {
    ($($name:ident),+) => {$(
        impl TryFrom<Value> for $name {
            type Error = String;

            fn try_from(list: Value) -> Result<Self, String> {
                to_comma_separated(&list)?.parse()
            }
        }

        impl From<$name> for String {
            fn from(list: $name) -> Self {
                list.to_string()
            }
        }
    )+};
}

as_text!(MemberList, AddressList);

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn member_and_address_lists_are_parsed_and_formatted() {
        let members: MemberList = " 2=b:2, 1=a:1,".parse().unwrap();
        assert_eq!(members.to_string(), "1=a:1,2=b:2");
        assert_eq!("c:3,d:4".parse::<AddressList>().unwrap().as_slice().len(), 2);
        for text in ["\u{feff}c:3, d:4,\r\n", "\"c:3,,d:4\"", "'c:3', 'd:4'", "c:3\r\nd:4"] {
            assert_eq!(text.parse::<AddressList>().unwrap().to_string(), "c:3,d:4", "{text:?}");
        }
        assert!("".parse::<MemberList>().unwrap().is_empty());
    }

    #[test]
    fn a_malformed_list_is_refused() {
        for text in ["1", "0=a:1", "1=a", "1=a:0", "1=:5", "1=a:1,1=b:2", "x=a:1"] {
            assert!(text.parse::<MemberList>().is_err(), "{text}");
        }
        for text in ["a", "a:99999", ":1", "a:1 b:2", "a:1;b:2", "\"a:1"] {
            assert!(text.parse::<AddressList>().is_err(), "{text}");
        }
    }
}
