<?php
// Serves the API of the Zabbix in ZABBIX_DIR in PHP's built-in server, on the database at ZABBIX_DATABASE_PORT.

chdir(getenv('ZABBIX_DIR'));

// Debian's build always reads /etc/zabbix/zabbix.conf.php, which a test must not change.
$class = file_get_contents('include/classes/core/CConfigFile.php');
eval('?>' . str_replace('/etc/zabbix', __DIR__, $class));

require 'api_jsonrpc.php';
