<?php
// See ../program.rs for the arguments and the output.

// Debian's own autoloaders work only in /usr/share/php.
spl_autoload_register(function (string $class): void {
    if ($file = stream_resolve_include_path(strtr($class, '\\', '/') . '.php')) {
        require $file;
    }
});
require __DIR__ . '/post_once.php';

const ORDER = '{"amount": 4200}';

function printed(string $url, string $key, int $attempts): string
{
    try {
        $response = postOnce($url, 'alice', $key, ORDER, $attempts);
        return "{$response->getStatusCode()} [{$response->getHeaderLine('Idempotency-Status')}] {$response->getBody()}";
    } catch (OutcomeUnknown) {
        return 'outcome unknown';
    } catch (InvalidArgumentException) {
        return 'invalid argument';
    }
}

function plain(string $variant, string $url, string $key): string
{
    $defaults = $variant === 'Connection: close' ? ['Connection' => 'close'] : [];
    $client = new GuzzleHttp\Client(['headers' => $defaults]);
    $client->get($url);

    $headers = array_filter(['Authorization' => 'Bearer alice', 'Idempotency-Key' => $key]);
    try {
        return (string) $client->post($url, ['body' => ORDER, 'headers' => $headers])->getStatusCode();
    } catch (GuzzleHttp\Exception\TransferException) {
        return 'network error';
    }
}

[, $variant, $url, $key] = $argv;
echo $variant === 'printed' ? printed($url, $key, (int) $argv[4]) : plain($variant, $url, $key), "\n";
