//! Settings of a site, of all sites, and of one route.

use crate::tests::rule::Rule;
use crate::tests::site::{WEB, millis, reply, request, request_with};
use crate::tests::world::{World, load};

/// Returns a world whose site `a.example` has these settings beside those of all sites.
fn world(defaults: &str, site: &str) -> World {
    let mut world = World::new(1, Rule::FAIR);
    world.backend(1, |_, _| vec![reply("app")]);
    world.publish(&load(&format!(
        "[[listener]]\nname = \"web\"\naddress = \"{WEB}\"\n\
         [[group]]\nname = \"app\"\nbackends = [\"10.0.0.1:80\"]\n\
         [site_defaults]\n{defaults}\n[[site]]\nhosts = \"a.example\"\ngroup = \"app\"\n{site}"
    )));
    world.run_for(millis(1));
    world
}

fn at_site(request: &str) -> String {
    request.replace("Host: h", "Host: a.example")
}

#[test]
fn responses_without_a_site_have_the_error_pages_of_the_defaults() {
    let defaults = "error_page = { status = [400, 404, 503], body = \"default\" }";
    let site = "error_page = { status = 503, body = \"own\" }\n\
                [[site.route]]\npath = \"/x\"\nreturn = { status = 404 }";
    let mut world = world(defaults, site);
    assert_eq!(world.get("/"), (404, "default".to_owned()));
    assert_eq!(
        world.fetch("GET / HTTP/1.1\r\nHost : h\r\n\r\n"),
        (400, "default".to_owned())
    );
    assert_eq!(
        world.fetch(&at_site(&request("GET", "/"))),
        (200, "app".to_owned())
    );
}

#[test]
fn route_of_the_defaults_comes_first_and_may_have_the_destination_of_the_site() {
    let defaults = "[[site_defaults.route]]\npath = \"/robots.txt\"\nreturn = { body = \"all\" }\n\
                    [[site_defaults.route]]\npath = \"/big\"\nlimits.body_bytes = 4";
    let site = "[[site.route]]\npath_prefix = \"/\"\nreturn = { body = \"own\" }";
    let mut world = world(defaults, site);
    let mut body_of = |request: &str| world.fetch(&at_site(request));
    assert_eq!(
        body_of(&request("GET", "/robots.txt")),
        (200, "all".to_owned())
    );
    assert_eq!(body_of(&request("GET", "/")), (200, "own".to_owned()));
    assert_eq!(
        body_of(&request_with("POST", "/big", "1234")),
        (200, "app".to_owned())
    );
    assert_eq!(body_of(&request_with("POST", "/big", "12345")).0, 413);
}

#[test]
fn route_overrides_the_body_limit_and_error_pages_of_its_site() {
    let site = "limits.body_bytes = 4\nerror_page = { status = 413, body = \"site\" }\n\
                [[site.route]]\nnot = { path_prefix = \"/small\" }\nlimits.body_bytes = 8\n\
                error_page = { status = 413, body = \"route\" }";
    let mut world = world("", site);
    for (path, body, expected) in [
        ("/big", "12345678", (200, "app")),
        ("/big", "123456789", (413, "route")),
        ("/small", "1234", (200, "app")),
        ("/small", "12345", (413, "site")),
    ] {
        let (status, text) = world.fetch(&at_site(&request_with("POST", path, body)));
        assert_eq!((status, &*text), expected, "{path} {body}");
    }
}
