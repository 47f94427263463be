# shellcheck shell=bash disable=SC2034,SC2154
# Takes each site in ../proxies through "Deploy with Docker", with its recipe from "Point your proxy at oncegate".

# An address outside the networks that oncegate trusts. A request to it also comes from it.
client_address=203.0.113.7

prepare_sites() {
    import_php
    import_nginx nginx:system /usr/sbin/nginx
    import_program caddy:2 /usr/bin/caddy
    import_program traefik:3 "$installed_traefik/bin/traefik"
    ip address add "$client_address" dev lo

    unpack_image
    open_terminal
    create_ledger_and_certificate
    # Over HTTP/2, curl would print the names of headers in lower case, unlike the guide.
    printf '%s\n' http1.1 "connect-to api.example::$client_address:" >>"$home/.curlrc"

    project=$home/shop
    services=$home/shop-oncegate/services.yaml
    config=$home/shop-oncegate/config/oncegate.toml
}

# ---- The steps of every site

# start_site COMPOSE_FILES: starts a new site, and follows step 2.
start_site() {
    cp -R tests/tiers/docker/proxies "$project"
    cp /etc/nginx/fastcgi_params "$project"
    chown -R "$reader:$reader" "$project"
    paid_orders=()

    quietly enter "cd ~/shop && COMPOSE_FILE=$1 docker compose up --detach --build"
    wait_until 60 "the site serves" get "$public/health"
    start_visitor "$public/health"

    create_configuration
    append .env "COMPOSE_FILE=$1"
}

test_privately() {
    quietly enter "sed -i 's/$/:compose.production.yaml/' .env"
    follow "$guide" 'Start oncegate'
    expect_clean_doctor
    follow "$guide" 'Test privately'
    count_readers_order
}

# Only oncegate adds CDN-Loop.
uses_oncegate() { [[ $(variables HTTP_CDN_LOOP) == *oncegate* ]]; }

enforce_and_check() {
    wait_until 60 "the site uses oncegate" uses_oncegate
    follow "$guide" 'Enforce'
    follow <(sed "s|https://api.example|$public|" "$guide") 'Check that it works'
    count_readers_order
    expect_ledger

    expect "the forwarded headers" "$client_address ${public%%:*} api.example" \
        "$(variables HTTP_X_FORWARDED_FOR HTTP_X_FORWARDED_PROTO HTTP_HOST)"
}

remove_site() {
    quietly enter 'docker compose down --volumes --timeout 0; cd'
    rm -r "$project" "$home/shop-oncegate" "$home/ledger/orders"
}

apply_compose_files() { follow "$operations" 'Deploy your API'; }

# variables NAME...: prints those members of PHP's $_SERVER, for a client that tries to forge them.
variables() {
    local IFS='&'
    get "$public/variables?$*" -H 'X-Forwarded-For: 192.0.2.1' -H 'X-Real-IP: 192.0.2.1' -H 'X-Forwarded-Proto: ftp'
}

# expect_order ORDER MEMBERS RESPONSE RESPONSE_TO_RETRY
expect_order() {
    start_order "$1" "$2"
    expect "the payment $1" "$3" "$(response_to "$1")"
    expect "the retry of $1" "$4" "$(retry_order "$1")"
    expect_ledger
}

# ---- nginx

redirect_target() { status_at "$public/redirect" -w '%{redirect_url}'; }

nginx_with_prefix() {
    local public=$public/v1
    start_site api.yaml:prefix.yaml
    test_privately
    expect "a redirect" "$public/health" "$(redirect_target)"

    change_nginx_address prefix.conf
    replace prefix.conf 'location /v1/ {' "location /v1/ { $(nginx_headers) $(quoted "$proxies_page" proxy_redirect)"
    apply_edit web 'nginx -T'
    enforce_and_check
    expect "the redirect" "$public/health" "$(redirect_target)"
    stop_visitor
    remove_site
}

nginx_on_the_host() {
    start_site api.yaml:host.yaml
    test_privately

    replace host.conf 127.0.0.1:8080 "$(quoted "$proxies_page" 127.0.0.1)"
    replace host.conf 'location / {' "location / { $(nginx_headers)"
    reload_nginx web
    enforce_and_check
    stop_visitor
    remove_site
}

# ---- nginx with PHP-FPM

php_adopted() {
    start_site php-fpm.yaml
    survey_before '401 Please log in'
    sed -i '/^ *api:/ { s/api:/web:/p; s/web:/php-fpm:/ }' "$services"
    replace "$config" 'url = "http://api:9000"' "$(quoted "$proxies_page" 'url = ')"

    quietly enter "grep -vE '^ *(listen|mirror|add_header|error_page) ' site.conf >private.conf"
    edit private.conf "$(printed "$proxies_page" @no_response)"
    replace nginx.conf 'include site.conf;' 'include site.conf; include private.conf;'
    apply_edit web 'nginx -T'
    test_privately

    # Each script gets a copy of the site's location, which has one more line than the printed one.
    local location
    location=$(printed "$proxies_page" /auth.php | sed '/SCRIPT_FILENAME/a mirror /audit.php;')
    replace site.conf 'fastcgi_pass php-fpm:9000;' "$(printed "$proxies_page" '$request_uri')"
    replace site.conf 'root /app;' "root /app; $location ${location/auth/audit} ${location/auth/login}"
    apply_edit web 'nginx -T'
    enforce_and_check
    stop_visitor
}

php_variables() {
    local names=(REMOTE_ADDR REQUEST_SCHEME HTTPS SERVER_PORT)
    expect "with TLS" "$client_address https on 443" "$(variables "${names[@]}")"
    expect "without TLS" "$client_address http - 80" "$(public=http://api.example variables "${names[@]}")"
}

php_deployed() {
    local service before
    for service in php-fpm web; do
        before=$(container "$service")
        replace php-fpm.yaml "$service-version=1" "$service-version=2"
        start_slow_order "deploy-$service"
        follow "$operations" 'Deploy your API'

        expect_change "the container of $service" "$before" "$(container "$service")"
        expect "the running payment" "201 executed deploy-$service" "$(response_to "deploy-$service")"
        wait_until 30 "its retry is replayed" prints "201 replayed deploy-$service" retry_order "deploy-$service"
    done
    expect_ledger
}

# expect_unknown ORDER MEMBERS
expect_unknown() { expect_order "$1" "$2" "502 unknown " "409 unknown outcome-unknown"; }

php_failed() {
    expect_unknown worker-killed '"die": true'
    expect_order own-502 '"status": 502' "502 unknown own-502" "409 unknown outcome-unknown"
    expect_order half-sent '"header": "Content-Length: 100", "flush": true, "die": true' \
        "502 executed response-not-stored" "409 executed response-not-stored"

    # PHP pays, and passes the request to a pool that nginx cannot reach. Only the second connection has failed.
    replace private.conf '127.0.0.1:1;' '127.0.0.1:1; error_page 502 = @no_response;'
    replace private.conf 'read_timeout 15m' 'read_timeout 2s'
    reload_nginx web
    expect_unknown redirected '"header": "X-Accel-Redirect: /other-pool"'
    expect_unknown timed-out '"seconds": 4'
    replace private.conf 'read_timeout 2s' 'read_timeout 15m'
    reload_nginx web

    start_slow_order container-killed
    quietly docker kill "$(container php-fpm)"
    expect "the payment" "502 unknown " "$(response_to container-killed)"
    start php-fpm
    wait_until 30 "its retry is refused" prints "409 unknown outcome-unknown" retry_order container-killed
    expect_ledger
}

# Only payments get the broken address, because oncegate would send none after a failed health check.
php_unreachable() {
    local address order rule
    # Port 1 refuses the connection, the second address has no route, and the name is unknown.
    for address in php-fpm:1 192.0.2.1:9000 missing:9000; do
        order=${address%:*}
        rule="if (\$request_method = POST) { set \$php $address; }"
        replace private.conf 'php-fpm.:9000;' "php-fpm.:9000; $rule"
        reload_nginx web
        start_order "$order"
        expect "the payment to $address" "503 released " "$(response_to "$order")"

        replace private.conf "$rule" ''
        reload_nginx web
        expect "its retry" "201 executed $order" "$(retry_order "$order")"
    done
    expect_ledger
}

# By default, nginx resends a PUT.
php_replicas() {
    quietly compose up --detach --no-deps --no-recreate --scale php-fpm=2 php-fpm
    reload_nginx web
    wait_until 30 "both replicas serve" both_replicas_serve

    expect "the response" 502 "$(status_at -X PUT "$public/api/payments" -H 'Authorization: Bearer alice' \
        -d '{"order_id": "put", "die": true}')"
    paid_orders+=(put)
    expect_ledger
}

both_replicas_serve() { (($(get "$public/hostname?[1-8]" | sort -u | wc -l) == 2)); }

php_warning() {
    local receipt='"header": "X-Accel-Redirect: /files/missing.pdf"' route

    # Without the remedies, the retries pay again.
    paid_orders+=(receipt-1)
    expect_order receipt-1 "$receipt" "404 released " "404 released "
    paid_orders+=(script-1)
    public=$public/index.php expect_order script-1 '' "201  script-1" "201  script-1"

    route=$(sed -n '/^name = "create-payment"/,/^$/ { s/create/script/; s|"/api|"/index.php/api|; p }' "$config")
    replace "$config" 'key.required = true' "key.required = true
        $(quoted "$proxies_page" outcome.store)
        [[route]]
        $route"
    quietly oncegate reload

    expect_order receipt-2 "$receipt" "404 executed " "404 replayed "
    public=$public/index.php expect_order script-2 '' "201 executed script-2" "201 replayed script-2"
}

php_loop() {
    replace "$config" web:9182 web:80
    quietly oncegate reload
    expect "a page" 508 "$(status_at "$public/health")"
}

# ---- Traefik

traefik_labels() {
    start_site api.yaml:traefik-labels.yaml
    test_privately
    stop_visitor

    append compose.production.yaml $'services:\n  api:\n    labels:'
    append compose.production.yaml "$(printed "$proxies_page" traefik.http | sed 's/^/      /')"
    apply_compose_files
    enforce_and_check
}

has_two_servers() { (($(get http://127.0.0.1:8080/api/http/services/api@docker | grep -o '"url"' | wc -l) == 2)); }

# The reader copies the API's labels to oncegate, instead of following the recipe.
traefik_alternates() {
    quietly enter "sed -i '/^services:/,\$d' compose.production.yaml"
    replace "$services" "[traefik.enable=false]   # Traefik's labels belong on your API." "
      - traefik.docker.network=shop_default
$(sed -n 's/9000/9181/; /- traefik/p' "$project/traefik-labels.yaml")"
    apply_compose_files
    wait_until 60 "Traefik uses both" has_two_servers

    expect_failure 1 'got: 10' follow "$guide" 'Check that it works'
    expect_ledger
}

traefik_file() {
    start_site api.yaml:traefik-file.yaml
    test_privately

    replace traefik/routes.yaml http://api:9000 "$(quoted "$proxies_page" http://oncegate)"
    apply_edit traefik
    enforce_and_check
    stop_visitor
    remove_site
}

# ---- Other sites

caddy_in_compose() {
    start_site api.yaml:caddy.yaml
    test_privately

    follow "$proxies_page" 'Caddy in Compose'
    apply_edit caddy validate
    enforce_and_check
    stop_visitor
    remove_site
}

no_proxy() {
    local public=http://api.example
    start_site api.yaml:no-proxy.yaml
    test_privately
    stop_visitor
    quietly enter "cp compose.production.yaml $services ~"

    append compose.production.yaml "services: { api: { $(quoted "$proxies_page" '!reset') } }"
    sed -i -e "/ ports:/a\      - $(quoted "$proxies_page" 80:)" -e "/$(quoted "$proxies_page" TRUSTED):/d" "$services"
    apply_compose_files
    enforce_and_check

    quietly enter "mv ~/compose.production.yaml . && mv ~/services.yaml $services"
    apply_compose_files
    wait_until 30 "the API serves without oncegate" prints - variables HTTP_CDN_LOOP
    remove_site
}

shared_network() {
    quietly docker network create shared
    start_site api.yaml:caddy.yaml:shared-network.yaml
    stop_visitor
    quietly docker run --detach --name other --network shared --network-alias api --network-alias oncegate \
        php:8 php -S 0.0.0.0:9000
    quietly docker exec --detach other php -S 0.0.0.0:9181

    replace "$services" '- default' '- shared'
    replace "$config" http://api:9000 "http://$(quoted "$proxies_page" -api-):9000"
    test_privately

    replace Caddyfile api:9000 "$(quoted "$proxies_page" -oncegate-):9181"
    quietly enter 'docker compose exec caddy caddy reload'
    enforce_and_check
    docker logs other >"$folder/other.log" 2>&1
    expect_no_output "connections to the other project" sed -n /Accepted/p "$folder/other.log"

    quietly docker rm --force other
    remove_site
}
