<?php
$DB['TYPE'] = 'POSTGRESQL';
$DB['SERVER'] = '127.0.0.1';
$DB['PORT'] = getenv('ZABBIX_DATABASE_PORT');
$DB['DATABASE'] = 'app';
$DB['USER'] = 'app';
