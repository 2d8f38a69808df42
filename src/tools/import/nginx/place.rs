//! The place of a request in a server, and what produces the response there.

use super::condition::IfCondition;
use super::location::{LocationBlock, LocationChoice, LocationKind};
use super::scope::NginxScope;
use super::table;
use crate::directive::OldDirective;
use crate::report::{DirectiveId, is_among};

#[derive(Clone)]
pub(super) struct RequestPlace<'a> {
    pub(super) scope: NginxScope<'a>,
    server: &'a OldDirective,
    /// The locations that the request is in, the outermost first.
    locations: Vec<LocationBlock<'a>>,
    /// The `if` or `limit_except` whose settings apply.
    branch: Option<&'a OldDirective>,
}

/// The source of the response to a request that passes the access rules.
pub(super) enum PlaceContent<'a> {
    /// `proxy_pass` or `grpc_pass`.
    Proxy(&'a OldDirective),
    /// A `try_files` that can find no file, and so only leads to a named location.
    Jump(&'a OldDirective, LocationBlock<'a>),
    /// Files, with the directive that configures them.
    Files(&'a OldDirective),
    /// FastCGI, a script or the like.
    Handler(&'a OldDirective),
    StatusPage(&'a OldDirective),
    /// The built-in directory of nginx, which has only a welcome page.
    Nothing,
}

/// Arguments of `try_files` that are meant not to exist.
const ABSENT_FILES: [&str; 6] = ["/dev/null", "/nonexistent", "false", "fail", "_", ""];

impl<'a> RequestPlace<'a> {
    pub(super) fn new(server: &'a OldDirective, scope: NginxScope<'a>) -> RequestPlace<'a> {
        RequestPlace {
            scope,
            server,
            locations: Vec::new(),
            branch: None,
        }
    }

    /// Returns the place in the server itself, with the current variables.
    pub(super) fn outside(&self) -> RequestPlace<'a> {
        let mut scope = self.scope.clone();
        scope.return_to_server();
        RequestPlace::new(self.server, scope)
    }

    /// Returns the place after nginx has chosen a location.
    pub(super) fn at(&self, choice: &LocationChoice<'a>) -> RequestPlace<'a> {
        let locations = choice.parents.iter().chain([&choice.location]);
        locations.fold(self.outside(), |place, location| place.enter(*location))
    }

    pub(super) fn enter(&self, location: LocationBlock<'a>) -> RequestPlace<'a> {
        let mut inner = self.clone();
        inner.scope = self.scope.enter(&location.block.block);
        if let LocationKind::Regex { ignores_case } = location.kind {
            let variables = &mut inner.scope.variables;
            variables.capture(location.pattern, ignores_case);
        }
        inner.locations.push(location);
        inner
    }

    /// Returns the place with the settings of an `if` or `limit_except`.
    pub(super) fn in_branch(&self, block: &'a OldDirective) -> RequestPlace<'a> {
        RequestPlace {
            scope: self.scope.enter(&block.block),
            branch: Some(block),
            ..self.clone()
        }
    }

    pub(super) fn server(&self) -> &'a OldDirective {
        self.server
    }

    pub(super) fn location(&self) -> Option<LocationBlock<'a>> {
        self.locations.last().copied()
    }

    pub(super) fn is_named(&self) -> bool {
        let location = self.location();
        location.is_some_and(|location| matches!(location.kind, LocationKind::Named))
    }

    /// Returns the innermost location, or else the server.
    pub(super) fn block(&self) -> &'a OldDirective {
        self.location()
            .map_or(self.server, |location| location.block)
    }

    pub(super) fn id(&self) -> DirectiveId {
        self.branch.unwrap_or(self.block()).id
    }

    /// Returns the ids of the server and of the blocks inside it that the request is in.
    pub(super) fn block_ids(&self) -> impl Iterator<Item = DirectiveId> {
        let locations = self.locations.iter().map(|location| location.block);
        let blocks = locations.chain(self.branch).chain([self.server]);
        blocks.map(|block| block.id)
    }

    pub(super) fn content(&self) -> PlaceContent<'a> {
        let root = self.scope.all("root alias").pop();
        let own = &self.block().block;
        // Neither nested locations nor branches inherit `try_files`.
        let tried = self.block().children("try_files").next();
        if let Some(files) = tried
            && self.branch.is_none()
            && let Some((last, candidates)) = files.rest(1).split_last()
        {
            let mut candidates = candidates.iter();
            let finds_none =
                root.is_none() || candidates.all(|path| ABSENT_FILES.contains(&&**path));
            return match LocationBlock::named(self.server, last) {
                Some(location) if finds_none => PlaceContent::Jump(files, location),
                _ => PlaceContent::Files(files),
            };
        }
        let in_branch = self.branch.map_or(&[][..], |block| &block.block);
        for directive in in_branch.iter().chain(own) {
            match directive.name() {
                "proxy_pass" | "grpc_pass" => return PlaceContent::Proxy(directive),
                "stub_status" => return PlaceContent::StatusPage(directive),
                name if is_among(name, table::HANDLERS) && !directive.has("off") => {
                    return PlaceContent::Handler(directive);
                }
                _ => {}
            }
        }
        match root.or_else(|| self.scope.all("index autoindex").pop()) {
            Some(directive) => PlaceContent::Files(directive),
            None => PlaceContent::Nothing,
        }
    }

    /// Returns the `if` of the innermost block that looks for the requested file.
    pub(super) fn file_test(&self) -> Option<&'a OldDirective> {
        let mut blocks = self.block().children("if");
        blocks.find(|block| IfCondition::parse(block).tests_requested_file())
    }

    /// Returns true in a location that exists only for the file of an `error_page`.
    pub(super) fn is_error_page(&self) -> bool {
        self.location().is_some_and(|location| {
            let mut pages = self.scope.at_all_levels("error_page");
            let others = self.server.children("location");
            pages.extend(others.flat_map(|other| other.children("error_page")));
            let mut targets = pages.iter().filter_map(|page| page.words.last());
            if self.scope.find("internal").is_some() {
                let paths = location.paths();
                targets.any(|target| paths.as_ref().is_some_and(|paths| paths.matches(target)))
            } else {
                targets.any(|target| target == location.pattern && target.ends_with(".html"))
            }
        })
    }

    /// Returns true if `deny all` rejects every request here.
    pub(super) fn denies_all(&self) -> bool {
        let lists = self.scope.all("allow deny");
        lists
            .first()
            .is_some_and(|first| first.words == ["deny", "all"])
            && !self.scope.is_set_to("satisfy", "any")
    }
}
