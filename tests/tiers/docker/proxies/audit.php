<?php
// Logs the requests of ../survey.sh, both for index.php and as the target of nginx's `mirror`.

if (isset($_SERVER['HTTP_X_SURVEY'])) {
    $line = "$_SERVER[HTTP_X_SURVEY] $_SERVER[REQUEST_METHOD] $_SERVER[SCRIPT_NAME] $_SERVER[REQUEST_URI]\n";
    file_put_contents('/ledger/survey', $line, FILE_APPEND);
}
