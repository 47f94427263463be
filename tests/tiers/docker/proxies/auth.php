<?php
// Answers nginx's `auth_request`.

http_response_code(($_SERVER['HTTP_AUTHORIZATION'] ?? '') === 'Bearer alice' ? 204 : 401);
