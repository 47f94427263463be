-- The PostgreSQL of compose.postgres.yaml runs this once, when its volume is empty.
\getenv password STORE_PASSWORD
CREATE ROLE oncegate LOGIN PASSWORD :'password';
CREATE DATABASE oncegate OWNER oncegate;
