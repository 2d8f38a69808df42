//! Configurations of nginx.

use weir_fixtures::certificates::Ca;

use super::Case;
use crate::document::size;

pub(super) const LOCATIONS: &str = r"server {
    location / { proxy_pass http://root; }
    location = /api/exact { proxy_pass http://exact; }
    location /api/ {
        proxy_pass http://api/v2/;
        location ~ \.php$ { return 410; }
        location ^~ /api/raw/ { return 411; }
    }
    location /api/longer/ { proxy_pass http://longer; }
    location ^~ /static/ { proxy_pass http://static; }
    location /static/open/ { proxy_pass http://open; }
    location ~* \.(js|php)$ { proxy_pass http://first; }
    location ~ ^/user/(?<id>\d+)/(.*) { proxy_pass http://user/$id-$2$is_args$args; }
    location ~ /\.(?!well-known) { deny all; }
}";

#[test]
fn locations_are_chosen_in_the_order_of_nginx() {
    let case = Case::of(LOCATIONS);
    case.expect(
        "/other => root
         /api/exact => exact
         /api/a?b => api /v2/a?b
         /api?b => 301 http://any.test/api/?b
         /api/a.php => 410
         /api/a.JS => first
         /api/raw/a => 411
         /api/raw/a.php => first
         /api/longer/a => longer
         /api/longer/a.php => first
         /static/a.js => static
         /static/open/a => open
         /static/open/a.js => first
         /user/7/a?b => user /7-a?b
         /user/7/a.js => first
         /.git/config => 403
         /.well-known/a => root
         /.well-known/.git => 403",
    );
    assert_eq!(case.listed("Missing"), [0; 0]);
}

#[test]
fn servers_are_chosen_by_name_then_expression_then_default() {
    Case::of(
        r"server { listen 80; server_name a.test; return 201; }
          server { listen 80; server_name .b.test; return 202; }
          server { listen 80 default_server; server_name www.b.test; return 203; }
          server { listen 80; server_name ~^api\d\. mail.*; return 204; }",
    )
    .expect(
        "http://a.test/ => 201
         http://b.test/ => 202
         http://api1.b.test/ => 202
         http://www.b.test/ => 203
         http://api1.c.test/ => 204
         http://mail.c.test/ => 204
         http://other.test/ => 203",
    );
}

#[test]
fn server_on_loopback_does_not_displace_one_on_all_addresses() {
    let case = Case::of(
        "server { listen 127.0.0.1:80; return 204; }
        server { listen 80; location / { proxy_pass http://app; } }",
    );
    case.expect("/ => app");
    assert!(!case.listed("Missing").contains(&2), "{}", case.all());
}

#[test]
fn server_of_certbot_redirects_and_its_certificate_stays_in_its_file() {
    let issued = Ca::new().issue(&["a.test"]);
    let old = "server { listen 443 ssl; listen [::]:443 ssl; server_name a.test;
                   ssl_certificate chain.pem; ssl_certificate_key key.pem;
                   location / { proxy_pass http://127.0.0.1:8000; } }
               server { if ($host = a.test) { return 301 https://$host$request_uri; }
                   listen 80; server_name a.test; return 404; }";
    let case = Case::of_files(&[
        ("old", old),
        ("chain.pem", &issued.certificate),
        ("key.pem", &issued.key),
    ]);
    case.expect(
        "http://a.test/a?b => 301 https://a.test/a?b
         http://b.test/ => 404",
    );
    case.has("address = [\"0.0.0.0:443\", \"[::]:443\"]\n/key.pem\"\ncertificate = \"a.test\"");
    assert!(!case.all().contains("BEGIN"));
}

#[test]
fn rewrites_redirect_change_the_path_or_lead_to_another_location() {
    let case = Case::of(
        "server {
            rewrite ^/old/(.*)$ /new/$1 permanent;
            location /cut { rewrite ^/cut/(.*) /$1 break; proxy_pass http://cut; }
            location /jump { rewrite ^/jump/(.*) /secret/$1 last; return 402; }
            location /secret/ { allow 10.0.0.0/8; deny all; proxy_pass http://secret; }
            location /any { rewrite ^/any/(.*) /$1 last; }
        }",
    );
    case.expect(
        "/old/a?b => 301 http://any.test/new/a?b
         /cut/a => cut /a
         /cutter => cut
         /jump/a from=10.0.0.1 => secret /secret/a
         /jump/a => 403
         /jumper => 402
         /any/secret/a => 403
         /any/secret/a from=10.0.0.1 => secret /secret/a",
    );
}

pub(super) const VARIABLES: &str = r#"map $http_x_beta $pool { default old; yes new; }
    map $http_user_agent $bot { default 0; ~*goodbot 0; ~*bot 1; }
    geo $inside { default 0; 10.0.0.0/8 1; 10.9.0.0/16 0; }
    upstream old { server 10.0.0.1 weight=3; server 10.0.0.2:81 backup; least_conn; }
    upstream new { server unix:/run/new.sock; }
    server {
        listen ${PORT};
        if ($bot) { return 403; }
        set $both "";
        if ($inside) { set $both A; }
        if ($request_method = POST) { set $both "${both}B"; }
        if ($both = AB) { return 418; }
        location / { proxy_pass http://$pool; }
    }"#;

#[test]
fn maps_and_variables_become_conditions() {
    let case = Case::of(VARIABLES);
    case.expect(
        "/ => old
         / x-beta:yes => new
         / user-agent:BadBot => 403
         / user-agent:GoodBot => old
         POST / from=10.0.0.1 => 418
         POST / from=10.9.0.1 => old
         / from=10.0.0.1 => old",
    );
    case.has("0.0.0.0:8080\n10.0.0.1:80\nweight = 3\nbackup = true\nleast_connections");
}

#[test]
fn headers_of_an_outer_block_vanish_if_an_inner_one_sets_any() {
    let case = Case::of(
        "server { proxy_set_header Host $host; proxy_set_header X-Real-IP $remote_addr;
            location / { proxy_set_header X-User $remote_user; proxy_pass http://app:81; } }",
    );
    case.has("request.host = \"app:81\"\nrequest.remove_header = [\"x-user\"]\n\"1MiB\"");
    assert!(!case.imported.text().contains("client_address"));
    assert_eq!(
        (case.listed("Not needed"), case.listed("Missing")),
        (vec![1, 1], vec![2])
    );
}

#[test]
fn access_rules_keep_their_order_and_their_scope() {
    let hash = format!("a:$2y$05${}", "a".repeat(53));
    let old = "server { allow 10.0.0.0/8; deny all;
        location / { proxy_pass http://app; }
        location /ping { return 204; }
        location /mixed { allow 10.0.0.1; deny 10.0.0.0/8; proxy_pass http://app; }
        location /read { allow all; limit_except GET { deny all; } proxy_pass http://app; }
        location /fixed { limit_except GET { deny all; } return 204; }
        location /any { satisfy any; auth_basic a; auth_basic_user_file users;
            proxy_pass http://app; }
    }";
    let case = Case::of_files(&[("old", old), ("users", &hash)]);
    case.expect(
        "/ => 403
         / from=10.0.0.2 => app
         /ping => 204
         /mixed from=10.0.0.1 => app
         /mixed from=10.0.0.2 => 403
         /mixed => app
         HEAD /read => app
         PUT /read => 403
         PUT /fixed => 403
         /any from=10.0.0.2 => app
         /any => app basic_auth",
    );
    assert!(!case.all().contains("$2y$"));
}

#[test]
fn restriction_that_cannot_be_translated_closes_its_location_and_is_reported() {
    for (restriction, status) in [
        ("access_by_lua_block { local t = { '}' } }", 403),
        ("auth_jwt closed;", 403),
        ("include absent.conf;", 403),
        ("allow ${UNSET}; deny all;", 403),
        ("if ($geoip_country_code != DE) { return 403; }", 403),
        ("set $args a;", 503),
        ("auth_request $somewhere;", 403),
        ("auth_basic a; auth_basic_user_file absent;", 503),
    ] {
        let old = format!(
            "server {{ location / {{ proxy_pass http://app; }} location /a {{ proxy_pass http://app;
             {restriction}
             }} }}"
        );

        let case = Case::of(&old);
        case.expect(&format!("/a => {status}\n/b => app"));
        assert!(case.listed("Missing").contains(&2), "{}", case.all());
        case.has("name = \"placeholder-");
    }
}

#[test]
fn access_rules_do_not_believe_proxies_that_only_another_server_trusts() {
    let case = Case::of(
        "server { server_name a.test; set_real_ip_from 0.0.0.0/0; return 204; }
        server { server_name b.test;
            location / { allow 10.0.0.0/8; deny all; proxy_pass http://b; } }",
    );
    case.expect("http://a.test/ => 204\nhttp://b.test/ from=10.0.0.1 => 403");
    assert_eq!(case.listed("Missing"), [3]);
}

#[test]
fn auth_request_asks_the_service_of_its_location() {
    let case = Case::of(
        "server { location / { auth_request /verify; proxy_pass http://app; }
        location = /verify { internal; proxy_pass http://auth/check; } }",
    );
    case.expect("/ => app forward_auth\n/verify => 404");
    case.has("url = \"http://auth:80/check\"");
}

#[test]
fn settings_for_responses_have_keys() {
    let case = Case::of(
        "server { gzip on; gzip_types text/css; add_header X-Agent $http_user_agent;
            location / { proxy_redirect http://app/ /; proxy_pass http://app; } }",
    );
    case.has(
        r#"compression = { types = ["text/html", "text/css"] }
           "301-304", 307, 308] }, add_header = "X-Agent: {http_user_agent}" }
           response.replace_location = [{ prefix = "http://app/", with = "/" }]"#,
    );
    assert_eq!(case.listed("Missing"), [0; 0]);
}

#[test]
fn bodies_are_buffered_unless_that_is_turned_off() {
    let case = Case::of("server { location / { proxy_buffering off; proxy_pass http://app; } }");
    case.has("request_buffering = \"1GiB\"\nresponse_buffering = \"none\"");
}

#[test]
fn rate_limit_spares_the_clients_whose_key_is_empty() {
    let case = Case::of(
        "geo $limited { default 1; 10.0.0.0/8 0; }
        map $limited $key { 0 ''; 1 $binary_remote_addr; }
        limit_req_zone $key zone=one:1m rate=5r/m;
        server { location / { limit_req zone=one burst=2; proxy_pass http://app; } }",
    );
    case.has(
        r#"not = [{ client_address = ["10.0.0.0/8"] }]
           { zone = "one-3", requests = 5, per = "1m", burst = 3 }"#,
    );
    assert_eq!(case.listed("Missing"), [0; 0]);
}

#[test]
fn mirror_retries_and_aborts_have_keys() {
    let case = Case::of(
        "server { location / { mirror /copy; proxy_ignore_client_abort on;
                proxy_next_upstream error non_idempotent; proxy_pass http://app; }
            location = /copy { internal; proxy_pass http://staging$request_uri; } }",
    );
    case.has("mirror = { group = \"staging\" }\nignore_client_abort = true\nnon-idempotent");
}

#[test]
fn files_and_fastcgi_go_to_nginx_and_unknown_directives_stay_missing() {
    let case = Case::of(
        r"server { sendfile on;
            location / { try_files $uri @app; }
            location @app { proxy_pass http://app; }
            location /static/ { root /srv; }
            location ~ \.php$ { fastcgi_pass unix:/run/php.sock; }
            brand_new on;
        }",
    );
    case.expect("/a => app\n/static/a => nginx-default\n/a.php => nginx-default");
    assert_eq!(
        (case.listed("Left to nginx"), case.listed("Missing")),
        (vec![4, 5], vec![6])
    );
}

#[test]
fn copy_hides_the_token_in_each_block_that_does_not_inherit_headers() {
    let case = Case::of(
        "server { root /srv; proxy_set_header A a;
            location /a { fastcgi_param B b; fastcgi_pass 127.0.0.1:9000; }
            location /b { try_files $uri @app; }
            location @app { proxy_pass http://app; } }",
    );
    let copy = case.imported.nginx_config.unwrap();
    let lines = copy.lines().filter(|line| line.ends_with(" \"\";"));
    assert_eq!(
        Vec::from_iter(lines),
        [
            "    proxy_set_header Weir-Token \"\";",
            "    fastcgi_param HTTP_WEIR_TOKEN \"\";",
            "            fastcgi_param HTTP_WEIR_TOKEN \"\";",
            "        proxy_set_header Weir-Token \"\";",
        ]
    );
}

#[test]
fn server_is_closed_if_its_copy_would_take_weir_for_the_client() {
    for rules in [
        "listen unix:/run/a.sock; allow 127.0.0.1; deny all;",
        "if ($peer = 0) { return 403; }",
        "if ($server_addr != 127.0.0.1) { return 403; }",
    ] {
        let case = Case::of(&format!(
            "geo $realip_remote_addr $peer {{ default 0; 127.0.0.1 1; }}
            server {{ listen 80; root /srv; {rules} }}"
        ));
        case.expect("/ => 403");
        assert!(!case.listed("Missing").is_empty(), "{}", case.all());
    }
}

#[test]
fn variables_that_change_behind_weir_are_reported() {
    let case = Case::of(
        "server { listen [::]:80 ipv6only=off; fastcgi_param DN $ssl_client_s_dn;
            fastcgi_param SERIAL $ssl_client_serial;
            location / { fastcgi_pass 127.0.0.1:9000; } }",
    );
    assert_eq!(
        (case.listed("Different"), case.listed("Missing")),
        (vec![1], vec![2])
    );
}

#[test]
fn query_conditions_see_the_first_value_of_a_parameter_in_any_case() {
    Case::of(
        "server { if ($arg_token != s3) { return 403; }
            if ($arg_debug) { return 404; } return 204; }",
    )
    .expect(
        "/?token=s3 => 204
             /?TOKEN=s3&token=x => 204
             /?token=x&token=s3 => 403
             /?token=%733 => 403
             /?token=s3&DEBUG=1&debug=0 => 404
             /?token=s3&debug=0&debug=1 => 204",
    );
}

#[test]
fn address_rules_before_and_after_try_files_both_apply() {
    Case::of(
        "server { location / { allow 10.0.0.0/8; deny all; try_files /dev/null @app; }
            location @app { allow 10.1.0.0/16; allow 192.0.2.1; deny all; proxy_pass http://a; } }",
    )
    .expect("/ from=10.1.0.1 => a\n/ from=10.2.0.1 => 403\n/ from=192.0.2.1 => 403");
}

#[test]
fn includes_are_followed_in_a_copy_of_the_directory_and_sites_get_their_own_files() {
    let case = Case::of_files(&[
        (
            "nginx.conf",
            "events {} http { include /etc/nginx/sites-enabled/*; }",
        ),
        (
            "sites-enabled/a",
            "server { server_name a.test; include pass; }",
        ),
        (
            "sites-enabled/b",
            "server { server_name b.test; return 204; }",
        ),
        ("pass", "location / { proxy_pass http://app; }"),
    ]);
    case.expect("http://a.test/ => app\nhttp://b.test/ => 204");
    let (main, sites) = case.imported.split();
    assert!(main.contains("include = [\"sites/*.toml\"]") && !main.contains("[[site]]"));
    let names: Vec<_> = sites
        .iter()
        .map(|(path, _)| path.to_str().unwrap())
        .collect();
    assert_eq!(names, ["sites/b.test.toml", "sites/a.test.toml"]);
}

#[test]
fn stream_becomes_a_tcp_listener_with_sites_by_name() {
    let case = Case::of(
        "stream { map $ssl_preread_server_name $to { a.test a:443; default b:443; }
            server { listen 443; ssl_preread on; allow 10.0.0.0/8; deny all; proxy_pass $to; } }",
    );
    case.expect(
        "http://a.test/ from=10.0.0.1 => a-443
         http://c.test/ from=10.0.0.1 => b-443
         http://a.test/ => 403",
    );
}

#[test]
fn user_is_carried_over() {
    let http = "http { server { listen 80; return 204; } }";
    for (line, user) in [("user www;", "www"), ("user www adm;", "www:adm")] {
        let config = Case::of(&format!("{line}\n{http}"))
            .imported
            .config
            .unwrap();
        assert_eq!(config.user.as_deref(), Some(user));
    }
}

#[test]
fn name_for_tls_follows_the_host() {
    let case = Case::of(
        "server { location / { proxy_pass https://10.0.0.1; proxy_set_header Host $host;
            proxy_ssl_server_name on; proxy_ssl_name $host; } }",
    );
    case.has(r#"tls.server_name = "{host}""#);
}

/// Returns a server with an authentication service at /verify and these directives.
fn with_service(directives: &str) -> Case {
    Case::of(&format!(
        "server {{ location = /verify {{ internal; proxy_pass http://10.0.0.9; }}
            location @login {{ return 302 /login; }}
            {directives} }}"
    ))
}

#[test]
fn backend_gets_the_headers_of_the_location_that_try_files_leads_to() {
    let case = with_service(
        "location / { auth_request /verify; auth_request_set $user $upstream_http_x_id;
            proxy_set_header X-Unused $user; try_files /dev/null @app; }
         location /b { auth_basic b; auth_basic_user_file /dev/null; try_files /dev/null @b; }
         location @app { proxy_set_header X-User $user; proxy_pass http://app; }
         location @b { proxy_set_header X-Name $remote_user; proxy_pass http://app; }",
    );
    case.has("set_header = [\"X-User: x-id\"]\nuser_header = \"X-Name\"");
    assert!(!case.imported.text().contains("X-Unused"), "{}", case.all());
}

#[test]
fn request_gets_only_one_error_page() {
    let case = with_service(
        "auth_request /verify; error_page 401 = @login;
         location / { error_page 418 = @app; return 418; }
         location @app { proxy_pass http://app; }",
    );
    let text = case.imported.text();
    let mut routes = text.split("\n\n");
    let route = routes.find(|route| route.contains("group = \"app\""));
    assert!(!route.unwrap().contains("login ="), "{text}");
}

#[test]
fn steps_that_a_request_skips_still_apply_to_its_authentication() {
    let case = with_service(
        "rewrite ^/a$ /b break; if ($http_x_bad) { return 403; }
         location / { auth_request /verify; proxy_pass http://app; }",
    );
    case.expect("/a x-bad:1 => 403");
}

#[test]
fn exact_location_decides_about_the_redirect_that_adds_its_slash() {
    Case::of("server { location /a/ { proxy_pass http://app; } location = /a/ { internal; } }")
        .expect("/a => 404\n/a/b => app");
}

#[test]
fn trusted_proxy_cannot_choose_the_scheme() {
    let case = Case::of(
        "server { set_real_ip_from 10.0.0.0/8; root /srv;
            location /b { return 301 https://$host$request_uri; }
            location /a { proxy_set_header X-Scheme $scheme; proxy_pass http://app; } }",
    );
    case.has("\"Weir-Scheme: http\"\n\"X-Scheme: http\"\nhost = \"{host}\"");
    assert!(!case.imported.text().contains("{scheme}"), "{}", case.all());
}

#[test]
fn placeholder_that_no_request_reaches_is_left_out_even_behind_another() {
    let case = Case::of(
        r"server { if ($time_iso8601 ~ ^19) { return 403; }
            location / { rewrite ^/a/(.*)$ /b/$1 last; proxy_pass http://root; }
            location ~ ^/a/ { proxy_pass http://a; }
            location ~ \.js$ { proxy_pass http://js; } }",
    );
    let placeholders = case.imported.text().matches("placeholder-").count();
    assert_eq!(placeholders, 1, "{}", case.all());
}

#[test]
fn client_cannot_forge_a_header_that_gets_its_value_through_set() {
    let case = with_service(
        "location / { auth_request /verify; auth_request_set $user $upstream_http_x_id;
            try_files /dev/null @app; }
         location @app { set $copy $user;
            proxy_set_header X-User $copy; proxy_pass http://app; }",
    );
    let text = case.imported.text().to_lowercase();
    assert!(text.contains("remove_header = [\"x-user\"]"), "{text}");
    assert!(case.listed("Missing").contains(&6), "{}", case.all());
}

#[test]
fn body_limit_of_the_first_location_follows_the_request() {
    for (bytes, step) in [
        (2048, "try_files /dev/null @app"),
        (2048, "error_page 418 = @app; return 418"),
        (2048, "rewrite ^ /app last"),
        (7 << 20, "try_files /dev/null @app"),
    ] {
        let case = Case::of(&format!(
            "server {{ location /a/ {{ client_max_body_size {bytes}; {step}; }}
                location /app {{ proxy_pass http://app; }}
                location @app {{ proxy_pass http://app; }} }}"
        ));
        let text = case.imported.text();
        let mut routes = text.split("\n\n");
        let route = routes.find(|route| route.contains("path_prefix = [\"/a/\"]"));
        assert!(route.unwrap().contains(&size(bytes)), "{text}");
    }
}

#[test]
fn error_page_does_not_catch_a_closed_connection() {
    Case::of(
        "server { error_page 304 418 444 = @app; location @app { proxy_pass http://app; }
            location /a { return 304; } location /b { return 418; } location /c { return 444; } }",
    )
    .expect("/a => 304\n/b => app\n/c => 403");
}

#[test]
fn expression_can_name_an_unusual_method() {
    Case::of(
        "server { if ($request_method ~ ^(PUT|MKCALENDAR)$) { return 403; }
            location / { proxy_pass http://app; } }",
    )
    .expect("PUT / => 403\nMKCALENDAR / => 403\n/ => app");
}

#[test]
fn group_that_a_map_may_overwrite_is_reported() {
    let is_reported = |condition: &str| {
        let case = Case::of(&format!(
            "map $uri $script {{ ~js$ 1; }} map $script $nested {{ 1 1; }}
            map $uri $root {{ / 1; }}
            server {{ location ~ ^/a/(.*) {{ if ({condition}) {{ set $x 1; }}
                return 301 /b/$1; }} }}"
        ));
        case.all().contains("replaces or empties $1")
    };
    assert!(is_reported("$script"));
    assert!(is_reported("$nested"));
    assert!(!is_reported("$root"));
}

#[test]
fn clients_of_an_address_that_is_left_out_do_not_reach_the_server_on_all_addresses() {
    for (address, others) in [
        ("127.0.0.2", "app"),
        ("192.0.2.1", "503"),
        ("a.test", "503"),
    ] {
        let case = Case::of(&format!(
            "server {{ listen 80; location / {{ proxy_pass http://app; }} }}
            server {{ listen {address}:80; location /admin {{ deny all; }} }}"
        ));
        case.expect(&format!("/admin from=127.0.0.1 => 503\n/admin => {others}"));
    }
}

#[test]
fn post_is_repeated_only_where_nginx_repeats_it() {
    for (cases, is_repeated) in [
        ("error timeout", true),
        ("http_503", true),
        ("timeout http_503", false),
        ("invalid_header", false),
    ] {
        let case = Case::of(&format!(
            "server {{ location / {{ proxy_next_upstream {cases} non_idempotent;
                proxy_pass http://app; }} }}"
        ));
        assert_eq!(case.repeats_posts(), is_repeated, "{cases}");
    }
}

#[test]
fn condition_on_a_header_of_the_login_becomes_a_placeholder() {
    let case = Case::of(
        "server { location = /auth { internal; proxy_pass http://10.0.0.9; }
            location /a { if ($http_x_user = bob) { return 403; } proxy_pass http://app; }
            location / { auth_request /auth; auth_request_set $user $upstream_http_x_user;
                proxy_set_header X-User $user; proxy_pass http://app; } }",
    );
    case.expect(&format!(
        "/a => {}\n/ => app forward_auth",
        crate::keys::CLOSED
    ));
    assert!(case.all().contains("tests x-user"), "{}", case.all());
}

#[test]
fn sticky_learn_becomes_a_named_session() {
    let case = Case::of(
        "upstream app {
             server 10.0.0.1;
             sticky learn create=$upstream_http_x_id lookup=$http_x_id zone=ids:1m;
         }
         server { location / { proxy_pass http://app; } }",
    );
    case.has(r#"sticky.session.header = "x-id""#);
}

#[test]
fn stream_timeout_above_a_day_becomes_none() {
    let text = "stream { server { listen 5432; proxy_timeout 7d; proxy_pass 10.0.0.1:1; } }";
    Case::of(text).has("timeouts.idle = \"none\"");
}
