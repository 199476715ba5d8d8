//! Selects the *route* of a client's message, which decides the backend that gets it.
//!
//! The API's *selection expression*, such as `$request.body.action`, computes a key from the
//! message. The route with that key applies. Keys that begin with `$` are reserved: `$default`
//! takes all other messages, and the rest are for events of the connection, such as `$connect`. An
//! expression without variables is *static*.
//!
//! Invariants:
//!
//! * A message never selects `$connect`, `$disconnect`, `$mayJoin` or a notification, whatever it
//!   contains.
//! * A message that selects no other route takes `$default`, if it exists. But if evaluating the
//!   expression exceeds its limit of work, the message takes no route. It may be meant for a named
//!   route, so `$default` must not get it.
//!
//! Where API Gateway's documentation leaves a choice:
//!
//! * A text that is not JSON takes `$default`, even if the literal parts of the expression alone
//!   would result in a route key.
//! * If the expression is static, every message takes the same route, and its content is not
//!   examined.
//! * A binary message (API Gateway rejects them) counts as not JSON, whatever its bytes are. The
//!   handlers of named routes expect text, and the body of their events is always text.
//! * An expression may also select `$default` by name.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use posthorn_types::json::DEPTH_MAX;
use posthorn_types::limits::budget::{Allowance, OverBudget};
use posthorn_types::message::websocket::{Message, MessageKind};

use crate::route::expression::{EvaluateError, Expression, RequestBody};

/// The routes of a *stage* (an instance of an API). `T` is the target of a route.
#[derive(Debug, Clone)]
pub struct RouteTable<T> {
    expression: Expression,
    /// The routes that messages can select by name. Their keys do not begin with `$`.
    routes: BTreeMap<RouteKey, T>,
    connect: Option<T>,
    disconnect: Option<T>,
    default: Option<T>,
    may_join: Option<T>,
    /// `$connected`, `$joined` and `$left`.
    notifications: BTreeMap<RouteKey, T>,
}

/// The key of a route.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RouteKey(Box<str>);

/// The route that a message takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SelectedRoute<'a, T> {
    Route {
        key: &'a RouteKey,
        value: &'a T,
    },
    Default(&'a T),
    /// No route matches and there is no `$default`.
    None,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RouteKeyError {
    #[error("the route key is empty")]
    Empty,
    #[error("the route key has {bytes} bytes, the limit is {max}", max = RouteKey::BYTES_MAX)]
    TooLong { bytes: usize },
    #[error("a route key must not contain control characters")]
    ControlCharacter,
    #[error(
        "a route key must not begin with a dollar sign, except $connect, $disconnect, $default, $mayJoin, $connected, \
         $joined and $left"
    )]
    Reserved,
}

impl<T> RouteTable<T> {
    /// Creates a table. `expression` must have been parsed for
    /// [`ExpressionPurpose::Route`](crate::route::expression::ExpressionPurpose::Route).
    pub fn new(expression: Expression, mut routes: BTreeMap<RouteKey, T>) -> RouteTable<T> {
        let is_notification = |key: &RouteKey| RouteKey::NOTIFICATIONS.contains(&key.as_str());
        let table = RouteTable {
            notifications: routes.extract_if(.., |key, _| is_notification(key)).collect(),
            expression,
            connect: routes.remove(RouteKey::CONNECT),
            disconnect: routes.remove(RouteKey::DISCONNECT),
            default: routes.remove(RouteKey::DEFAULT),
            may_join: routes.remove(RouteKey::MAY_JOIN),
            routes,
        };
        debug_assert!(
            table.routes.keys().all(|key| !key.as_str().starts_with('$')),
            "a message could select a reserved route"
        );
        table
    }

    /// Selects a route within the default limits. A message that exceeds them takes no route.
    pub fn select(&self, message: &Message) -> SelectedRoute<'_, T> {
        self.select_with(message, Allowance::DEFAULT).unwrap_or(SelectedRoute::None)
    }

    /// Selects the route of a message. Allocates nothing if the expression is static, or if it is a
    /// single variable that selects a plain string.
    pub fn select_with(
        &self,
        message: &Message,
        allowance: Allowance,
    ) -> Result<SelectedRoute<'_, T>, OverBudget> {
        if let Some(key) = self.expression.as_static() {
            return Ok(self.with_key(key));
        }
        let Some(body) = text_of(message) else { return Ok(self.default_route()) };
        match self.expression.evaluate_with(&body, allowance) {
            Ok(key) => Ok(self.with_key(&key)),
            Err(EvaluateError::NotJson | EvaluateError::TooLong) => Ok(self.default_route()),
            Err(EvaluateError::TooMuchWork) => Err(OverBudget),
        }
    }

    /// Explains to operators why a message has no route. Quotes up to 128 characters of its key.
    pub fn why_unrouted(&self, message: &Message, allowance: Allowance) -> Option<String> {
        let Some(body) = text_of(message) else { return Some("the message is binary".to_owned()) };
        match self.expression.evaluate_with(&body, allowance) {
            Ok(key) if key.is_empty() => None,
            Ok(key) => Some(format!("the route key is `{key:.128}`")),
            Err(EvaluateError::NotJson) => {
                Some(format!("the message is not JSON, or has more than {DEPTH_MAX} levels"))
            }
            Err(EvaluateError::TooLong) => Some("the route key is too long".to_owned()),
            Err(EvaluateError::TooMuchWork) => None,
        }
    }

    /// Selects the route with this key, or else `$default`.
    pub fn with_key(&self, key: &str) -> SelectedRoute<'_, T> {
        match self.routes.get_key_value(key) {
            Some((key, value)) => SelectedRoute::Route { key, value },
            None => self.default_route(),
        }
    }

    /// Finds the route with exactly this key, also if no message can select it.
    pub fn get(&self, key: &str) -> Option<&T> {
        match key {
            RouteKey::CONNECT => self.connect(),
            RouteKey::DISCONNECT => self.disconnect(),
            RouteKey::DEFAULT => self.default.as_ref(),
            RouteKey::MAY_JOIN => self.may_join(),
            key => self.routes.get(key).or_else(|| self.notification(key)),
        }
    }

    pub fn connect(&self) -> Option<&T> {
        self.connect.as_ref()
    }

    pub fn disconnect(&self) -> Option<&T> {
        self.disconnect.as_ref()
    }

    pub fn may_join(&self) -> Option<&T> {
        self.may_join.as_ref()
    }

    /// The route for one of [`RouteKey::NOTIFICATIONS`].
    pub fn notification(&self, key: &str) -> Option<&T> {
        self.notifications.get(key)
    }

    fn default_route(&self) -> SelectedRoute<'_, T> {
        self.default.as_ref().map_or(SelectedRoute::None, SelectedRoute::Default)
    }
}

/// Returns the text of a message, or `None` if it is binary or not UTF-8.
fn text_of(message: &Message) -> Option<RequestBody<'_>> {
    match message.kind {
        MessageKind::Text => str::from_utf8(&message.payload).ok().map(RequestBody),
        MessageKind::Binary => None,
    }
}

impl<T> SelectedRoute<'_, T> {
    /// The route key, as in events.
    pub fn key(&self) -> Option<&str> {
        match self {
            SelectedRoute::Route { key, .. } => Some(key.as_str()),
            SelectedRoute::Default(_) => Some(RouteKey::DEFAULT),
            SelectedRoute::None => None,
        }
    }
}

impl RouteKey {
    pub const CONNECT: &str = "$connect";
    pub const DISCONNECT: &str = "$disconnect";
    pub const DEFAULT: &str = "$default";
    /// The route that decides whether a client may join a group for which it has no role.
    pub const MAY_JOIN: &str = "$mayJoin";
    /// The notification that the client has received the status 101.
    pub const CONNECTED: &str = "$connected";
    /// The notification that the connection has joined a group.
    pub const JOINED: &str = "$joined";
    /// The notification that the connection has left a group, but has not ended.
    pub const LEFT: &str = "$left";
    pub const NOTIFICATIONS: [&str; 3] = [Self::CONNECTED, Self::JOINED, Self::LEFT];
    pub const BYTES_MAX: usize = 128;

    /// Whether a message of a client may select the route.
    pub fn is_for_messages(key: &str) -> bool {
        !key.starts_with('$') || key == Self::DEFAULT
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for RouteKey {
    type Err = RouteKeyError;

    fn from_str(text: &str) -> Result<RouteKey, RouteKeyError> {
        if text.is_empty() {
            return Err(RouteKeyError::Empty);
        }
        if text.len() > Self::BYTES_MAX {
            return Err(RouteKeyError::TooLong { bytes: text.len() });
        }
        if text.contains(char::is_control) {
            return Err(RouteKeyError::ControlCharacter);
        }
        match text {
            Self::CONNECT | Self::DISCONNECT | Self::DEFAULT => Ok(RouteKey(text.into())),
            Self::MAY_JOIN | Self::CONNECTED | Self::JOINED | Self::LEFT => {
                Ok(RouteKey(text.into()))
            }
            _ if text.starts_with('$') => Err(RouteKeyError::Reserved),
            _ => Ok(RouteKey(text.into())),
        }
    }
}

impl Borrow<str> for RouteKey {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for RouteKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
