<?php
// The team's API. Each payment adds its order's ID to the ledger, and then misbehaves as its body asks.

function respond(int $status, array $document): void
{
    $body = json_encode($document, JSON_UNESCAPED_SLASHES) . "\n";
    header('Content-Type: application/json', true, $status);
    header('Content-Length: ' . strlen($body));
    header('Cache-Control: no-store');
    echo $body;
}

function pay(): void
{
    $order = json_decode(file_get_contents('php://input'));
    if (isset($order->header)) {
        header($order->header);
    }
    if (isset($order->flush)) {
        http_response_code(201);
        echo '{';
        flush();
    }

    file_put_contents('/ledger/orders', "$order->order_id\n", FILE_APPEND);
    if (isset($order->die)) {
        posix_kill(getmypid(), 9);
    }
    sleep($order->seconds ?? 0);
    respond($order->status ?? 201, ['id' => $order->order_id]);
}

require 'audit.php';

$is_alice = ($_SERVER['HTTP_AUTHORIZATION'] ?? '') === 'Bearer alice';

match (parse_url($_SERVER['REQUEST_URI'], PHP_URL_PATH)) {
    '/api/payments', '/index.php/api/payments' => $is_alice ? pay() : respond(401, []),
    '/me' => $is_alice ? respond(200, ['id' => 1]) : respond(401, []),
    '/health', '/admin/users', '/private/report' => respond(200, []),
    '/redirect' => header("Location: http://$_SERVER[HTTP_HOST]/health"),
    '/hostname' => respond(200, [gethostname()]),
    '/variables' => print implode(' ', array_map(fn ($name) => $_SERVER[$name] ?? '-', array_keys($_GET))),
    default => respond(404, []),
};
