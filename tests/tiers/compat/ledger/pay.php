<?php
// Appends the query of each request to the ledger.
file_put_contents(getenv('LEDGER'), $_SERVER['QUERY_STRING'] . "\n", FILE_APPEND);
http_response_code(201);
echo 'paid';
